"""Requests for inference, their checks, and the ops that answer them. Read `messages.py` first."""
