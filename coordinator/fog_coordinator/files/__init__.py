"""The files that the coordinator holds and hands out. Read `holdings.py` first."""
