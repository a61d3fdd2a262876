"""The live coordinator around the pure core: its commands, configuration, journal, stores and threads. Read `service.py` first."""
