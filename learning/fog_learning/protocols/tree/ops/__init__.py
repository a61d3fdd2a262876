"""The tensor code of averaging among neighbours. Read `consensus.py` first."""
