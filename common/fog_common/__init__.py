"""The code that foglearn's programs (node agent, coordinator and command line) have in common.

It holds the wire formats, the MQTT connection, message transfer, the runtime that drives a job's state machines,
security and configuration. Read `runtime/machine.py` first. Importing the package makes the module names of earlier
releases importable.
"""
