"""What a node computes: the Learner interface, the Learners that come with foglearn, and the process that runs a user's. Start with learner.py."""
