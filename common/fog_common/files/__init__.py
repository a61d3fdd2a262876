"""Files that travel between the coordinator and nodes. Read `fetch.py` first."""
