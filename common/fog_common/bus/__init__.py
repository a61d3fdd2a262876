"""The connection to the MQTT broker. Read `base.py` first for the interface, then `mqtt.py`."""
