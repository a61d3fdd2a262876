"""The renewal of the node's certificate. Read `renewer.py` first."""
