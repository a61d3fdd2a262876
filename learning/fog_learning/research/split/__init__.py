"""Split learning on vertically divided data: the descriptor in `method.py`. The protocol is `research/vertical`."""
