"""`foglearn.TorchLearner`, which trains a user's torch module and loaders in a job. Read `learner.py` first."""
