"""The tensor code of one model over several sources. Read `training.py` first."""
