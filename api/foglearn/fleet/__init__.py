"""Sets up fleets. Start with local_fleet.py for one on this machine, and broker_folder.py for one on a network."""
