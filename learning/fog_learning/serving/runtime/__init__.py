"""The backend of a serving worker, and the ops that it runs on whole models and on blocks. Read `backend.py` first."""
