"""Photos with boxes around their objects, as labelling tools export them. Read `dataset.py` first."""
