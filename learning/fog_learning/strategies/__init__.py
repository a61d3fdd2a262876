"""How the updates of a round become the next model: the mean, server optimisers and robust rules. Read `fedavg.py` first."""
