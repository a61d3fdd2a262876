"""The backend of a serving worker and its ops, such as inference. Read `backend.py` first."""
