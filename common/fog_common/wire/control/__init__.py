"""The messages between agents and the coordinator, such as heartbeats and desired state.

Read `messages.py` first.
"""
