"""The files that the coordinator stores and serves. Read `stored_files.py` first."""
