"""fogctl, the command line with which an operator runs jobs and manages nodes. Start reading at app.py."""
