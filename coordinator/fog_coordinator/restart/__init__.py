"""What a coordinator does if its journal is lost, older than the fleet, damaged or of an earlier format. Read `adoption.py` first."""
