"""The fault campaign, which no real job uses: seeded schedules of faults, checked by test oracles. Read `chaos.py` first."""
