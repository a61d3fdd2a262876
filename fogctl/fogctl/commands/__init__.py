"""The commands of fogctl, in groups. Read `validate.py` first."""
