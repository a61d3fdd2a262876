"""The choice of a codec for each link (`compression.up: auto`). Read `chooser.py` first."""
