"""The requests of operators and their replies. Read `verbs.py` first."""
