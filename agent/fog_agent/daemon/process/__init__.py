"""Starting and stopping worker processes. Read `workers.py` first."""
