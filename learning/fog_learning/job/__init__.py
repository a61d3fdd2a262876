"""The job file: its sections as types (sections.py), their checks, and its reading (reading.py)."""

from typing import TYPE_CHECKING

from fog_common.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
