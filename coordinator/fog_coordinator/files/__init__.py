"""The files that the coordinator holds and hands out. Read `stored_files.py` first."""
