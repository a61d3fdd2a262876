"""Stand-in backends without tensors, for the fault campaign and for tests.

No real job uses them. Read `integers.py` first.
"""
