"""Hides passwords in the keys and values that an error about a configuration file quotes.

Such text is misplaced or mistyped, so the name of its key does not tell whether it is secret.
"""

from __future__ import annotations

import re
from typing import Final

from fog_common.urls import REDACTED, without_password

# A camera may take its password anywhere in the path, so all of its address is hidden, even after a mistyped scheme.
_SECRET_FOLLOWS: Final = re.compile(
    r"\brtsps?[:;]/*|\brtsps?//|\br[tsp]{2,4}://|(?:password|passwd|pwd)[:=]", re.IGNORECASE
)
# `scheme://…`, or `user:password@host` with a dot, port or path after the host's first word.
_ADDRESS: Final = re.compile(r"://|:[^@]{0,200}@[\w-]+[./:]")


def may_hold_password(text: str) -> bool:
    """Whether the text looks like an address, or like a password after its key."""
    return bool(_SECRET_FOLLOWS.search(text) or _ADDRESS.search(text))


def hide_passwords(text: str) -> str:
    """Return the text with `***` in place of what may be a password. Ordinary names and values stay as they are."""
    hidden = without_password(text) if _ADDRESS.search(text) else text
    if start := _SECRET_FOLLOWS.search(hidden):
        return hidden[: start.end()] + REDACTED
    return hidden
