"""What the daemon reads and writes on its machine: the state folder, logs, sensors and data sets. Read `state_folder.py` first."""
