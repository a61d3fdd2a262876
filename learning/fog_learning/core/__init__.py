"""The types that the rest of the package builds on: Method, Role, Op, Backend, Arrays, RoundLog and the registry.

Read `method.py` first. The folder `costs/` estimates what a job will cost.
"""
