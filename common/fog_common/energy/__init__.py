"""Energy, measured by sensors or modelled. Read `meter.py` first."""
