"""The tensor code of MOCHA. Read `solver.py` first."""
