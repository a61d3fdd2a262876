"""The daemon's access to its machine: the state folder, logs, sensors and data sets. Read `state_folder.py` first."""
