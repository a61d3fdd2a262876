"""What a job's task stores: its checkpoints, the sent messages and completed rounds in them, and its log.

Read `record.py` first.
"""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
