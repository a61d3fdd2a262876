"""A Flower app as a Learner. All of it runs in the Learner's process. Read `client.py` first."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
