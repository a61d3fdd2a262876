"""Normalises the name of a metric that a user's training code returns.

The process that runs that code uses this module too, so it imports only the standard library.
"""

from __future__ import annotations

import re
import string
from typing import Final

_PUNCTUATION: Final = re.compile(f"[ {re.escape(string.punctuation.replace('_', ''))}]+")


def normalise_metric_name(name: str) -> str:
    """Replace spaces and punctuation with `_`, so that `val/acc` becomes `val_acc`, and `top-1 (%)` `top_1`."""
    return "_".join(filter(None, _PUNCTUATION.split(name)))
