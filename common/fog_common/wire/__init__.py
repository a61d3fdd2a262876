"""The types of all that travels over the broker, and its topics. Read `topics.py` first, then `control/messages.py`."""
