"""The coordinator of a fleet. Read `core.py` first; `shell/` runs it.

Each folder imports only from those below it, in the order that pyproject.toml lists.
"""
