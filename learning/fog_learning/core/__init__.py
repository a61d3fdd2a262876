"""The types that the rest of the package builds on.

`Method` describes a learning method, and `Role` a part of it such as its server. `RoundLog` tracks a job's rounds, and
the registry finds methods by name. The folder `costs/` estimates what a job will cost, and `evaluation/` has the
metrics. Read `method.py` first.
"""
