"""The agent, which runs on each node of a fleet and trains or serves models there as the coordinator asks.

It consists of two programs: the long-lived `daemon/`, and the `worker/` that it starts for each job. They never import
each other and have only `shared/` in common. Read `app.py` first: it is the command `fog-agent`.
"""
