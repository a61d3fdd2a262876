"""`foglearn.TorchLearner`: a Learner around a user's torch module and loaders. Read `learner.py` first."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
