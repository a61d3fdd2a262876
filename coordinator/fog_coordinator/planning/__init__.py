"""The cost models and searches behind placement. They see only node profiles, never the fleet's state.

Read `planner.py` first, then `training_cost.py`.
"""
