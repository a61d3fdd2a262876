"""The messages between agents and the coordinator, such as heartbeats and desired state, and their parts. Read `messages.py` first."""
