"""The backend of a serving worker and its ops (named computations), such as inference. Read `backend.py` first."""
