"""Which node runs which task (docs/design/placement.md). Read `choice.py` first."""
