"""Flexible parallel learning: the descriptor in `method.py`. The protocol is `research/vertical`."""
