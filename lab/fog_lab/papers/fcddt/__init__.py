"""The tables and figures of the FCDDT paper on decomposed (split) training. Read `training.py` first."""
