"""Reads a sensor from the MQTT topics of a site. `source.py` has the threads; read `state.py` first.

A message goes through `inbox`, `payloads` and `messages` to the `watch` of its machine, whose `series` makes windows.
"""
