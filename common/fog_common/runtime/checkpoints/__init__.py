"""What a job's task stores: its checkpoints, the sent messages and completed rounds in them, and its log.

Read `record.py` first.
"""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
