"""What a host remembers of messages between tasks, and whether rows may travel in them. Read `unacknowledged.py` first."""
