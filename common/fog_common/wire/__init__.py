"""The messages on the broker and their topics. Read `messages.py` first."""
