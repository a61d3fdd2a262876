"""The shell, which does all I/O for the coordinator's core: commands, configuration, journal, stores and threads.

Read `service.py` first.
"""
