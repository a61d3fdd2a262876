"""Environments in which agents act: numpy alone, several copies at a time. Read `base.py` first."""
