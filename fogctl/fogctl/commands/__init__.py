"""The commands of fogctl, with one module for each command or group. `validate.py` is a short example."""
