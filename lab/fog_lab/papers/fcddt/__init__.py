"""The tables and figures of the paper on decomposed training (FCDDT). Read `training.py` first."""
