"""The requests that operators send to the coordinator, and its replies by subject. Read `requests.py` first."""
