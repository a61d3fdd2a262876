"""The tensor code of MOCHA. Read `dual_ascent.py` first."""
