"""The subcommands of `fog-agent` that run once and end: check, join, install and capture. Read `check.py` first."""
