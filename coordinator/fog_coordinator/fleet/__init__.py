"""The state of all jobs and nodes in one object, each node's desired state, and the enrolment of new nodes.

Read `fleet_state.py` first, then `desired_state.py`.
"""
