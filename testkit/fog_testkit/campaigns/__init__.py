"""The fault campaigns, which run simulated jobs under seeded schedules of faults and check them with test oracles.

No real job uses this package. Read `chaos.py` first.
"""
