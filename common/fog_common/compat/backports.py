"""Provides the names from Python 3.11's `typing` that fog_common and fog_learning use.

Both packages must also run on 3.10, because they are imported in the process that runs a user's own training or
aggregation code.
"""

from __future__ import annotations

import sys
from typing import Any, NoReturn

__all__ = ["Self", "assert_never"]

if sys.version_info >= (3, 11):
    from typing import Self, assert_never  # noqa: TID251
else:
    Self = Any

    def assert_never(value: NoReturn, /) -> NoReturn:
        raise AssertionError(f"unexpected value {value!r}")
