"""The layer between the MQTT broker and the coordinator's core, which holds its state and makes its decisions.

It validates and dispatches incoming messages, and encodes outgoing ones. Read `exchange.py` first.
"""
