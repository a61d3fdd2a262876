"""The table and figures of the paper on flexible parallel learning (FPL). Read `learning.py` first."""
