"""The connection to the MQTT broker. Read `base.py` first."""
