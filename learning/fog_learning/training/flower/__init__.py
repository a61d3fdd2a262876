"""Runs an app of the federated learning framework Flower as a Learner, foglearn's interface for a user's training code.

All of it runs in the child process that a worker starts for that code. Read `client.py` first.
"""
