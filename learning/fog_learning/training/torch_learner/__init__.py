"""`foglearn.TorchLearner`, which trains a user's torch module and loaders in a job. Read `learner.py` first."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
