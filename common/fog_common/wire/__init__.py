"""The types of everything that travels over the broker, and the MQTT topics.

Read `topics.py` first, then `control/messages.py`.
"""
