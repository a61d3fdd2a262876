"""Sets up fleets, that is, an MQTT broker, a coordinator and the agents of the nodes.

Start with local_fleet.py for one on this machine, and with broker_folder.py for one on a network.
"""
