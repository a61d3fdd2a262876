"""Setting up fleets: on this machine (start with local_fleet.py), and the files for one on a network (broker_folder.py)."""
