"""The state of all jobs and nodes in one object, the desired state that each node is sent, and the enrolment of new nodes.

Read `fleet_state.py` first, then `desired_state.py`.
"""
