"""A job as the coordinator stores it: its tasks, rounds, log and usage, and what its workers report.

Read `job.py` first.
"""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
