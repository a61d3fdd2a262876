"""What a task stores: its checkpoints, the messages and closed rounds in them, and its log.

Read `record.py` first.
"""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
