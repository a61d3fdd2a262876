"""Requests for inference, their checks, and the sessions that answer them. Read `messages.py` first."""
