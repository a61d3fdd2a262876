"""The shell, which does all I/O for the coordinator's core: commands, configuration, database, stores and threads.

Read `service.py` first.
"""
