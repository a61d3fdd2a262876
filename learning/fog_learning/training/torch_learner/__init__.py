"""`foglearn.TorchLearner`: a Learner around a user's torch module and loaders. Read `learner.py` first."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
