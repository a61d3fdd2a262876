"""The types of the job file, the YAML file in which a user describes a training or serving job.

Read `sections.py` first. The checks between keys are in `features/`, and `validation/` reads a file.
"""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
