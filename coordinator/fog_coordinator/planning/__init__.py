"""The cost model and the searches behind placement. They know nodes only by their figures, and nothing of the fleet's state.

Read `planner.py` first, then `training_cost.py`.
"""
