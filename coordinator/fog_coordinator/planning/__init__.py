"""The cost models and searches with which the coordinator chooses the nodes for a job's tasks.

They see only node profiles, never the fleet's state. Read `planner.py` first, then `training_cost.py`.
"""
