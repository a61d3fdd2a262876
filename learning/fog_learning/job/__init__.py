"""The job file as types. Read `sections.py` first. The checks between keys are in `features/`, and `validation/` reads a file."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
