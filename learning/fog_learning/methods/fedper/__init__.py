"""FedPer: a shared base, and a head for each node. Read `method.py` first."""
