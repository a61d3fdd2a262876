"""A Flower app as a Learner. All of it runs in the Learner's process. Read `client.py` first."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
