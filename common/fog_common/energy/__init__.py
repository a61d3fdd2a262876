"""A node's energy use, measured by sensors or estimated from CPU time and traffic. Read `meter.py` first."""
