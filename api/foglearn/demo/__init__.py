"""The fleets of `fogctl demo --unequal` and `fogctl loop demo`, and the proxy that slows their links.

Read `unequal_fleet.py` first.
"""
