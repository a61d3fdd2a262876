"""The name under which a user's metric is recorded. Imports only the standard library, because a Learner's process uses
it too.
"""

from __future__ import annotations

import re
import string
from typing import Final

_PUNCTUATION: Final = re.compile(f"[ {re.escape(string.punctuation.replace('_', ''))}]+")


def normalise_metric_name(name: str) -> str:
    """Return a metric's name with `_` in place of spaces and signs: `val/acc` is `val_acc`, and `top-1 (%)` is `top_1`."""
    return "_".join(filter(None, _PUNCTUATION.split(name)))
