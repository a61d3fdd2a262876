"""The requests of operators, and the coordinator's replies by subject. Read `requests.py` first."""
