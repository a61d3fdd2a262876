"""The machine on which the agent runs, and the agent's state on its disk. Read `state.py` first."""
