"""Experiments with hostile nodes (`hostile.py`), and with what an update gives away (`leakage.py`)."""
