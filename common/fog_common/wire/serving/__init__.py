"""What the coordinator tells a node to serve, and what the node reports back. Read `deployment.py` first."""
