"""The simulator, which runs the real coordinator, agents and workers on modelled machines and links in virtual time.

Read `world.py` first.
"""
