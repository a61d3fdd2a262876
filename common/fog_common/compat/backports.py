"""Names of Python 3.11 that fog_common and fog_learning use. Both also run on 3.10, in the process of a Learner or a
Strategy.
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
