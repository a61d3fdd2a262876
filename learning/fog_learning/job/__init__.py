"""The job file as types, and the checks between its keys. Read `sections.py` first; `fog_learning.validation.job_reader` reads a file."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
