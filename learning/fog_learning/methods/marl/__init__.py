"""Multi-agent deep Q-learning. Read `method.py` first, then `mixer.py`."""
