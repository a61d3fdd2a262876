"""A job as the coordinator stores it: its tasks, rounds, log and usage, and what its workers report.

Read `job.py` first.
"""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
