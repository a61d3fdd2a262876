"""`foglearn.TorchLearner`, which trains a user's torch module and loaders in a job. Read `learner.py` first."""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
