"""The live coordinator around the pure core: its program, journal and files. Read `service.py` first."""
