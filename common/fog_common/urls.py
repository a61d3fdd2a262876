"""URLs in messages, which end in logs: without their passwords. Pure.

A URL that appears in an error is often malformed, so it is not parsed: whatever may be a password is hidden.
"""

from __future__ import annotations

import re
from typing import Final

HIDDEN: Final = "***"
_AFTER_USER: Final = re.compile(r"(?:[\w+.-]+://|(?![\w+.-]+://))(?!/)[^:]*:(.+)@", re.DOTALL)
_TOKEN_AS_USER: Final = re.compile(r"https?://([^:/]+)@", re.IGNORECASE)
_PARAMETER: Final = re.compile(
    r"(?:pass|pwd|secret|token|key|sig|auth|credential|odbc_connect)[\w-]{0,40}=(.+?)(?=&[\w.-]+=|\Z)", re.IGNORECASE | re.DOTALL
)


def without_password(url: str) -> str:
    """'postgresql://fog:s3cret@db/fog?sslpassword=x' -> 'postgresql://fog:***@db/fog?sslpassword=***'."""
    shown, at = "", 0
    for start, end in secret_spans(url):
        if start >= at:
            shown += url[at:start] + HIDDEN
        at = max(at, end)
    return shown + url[at:]


def secret_spans(url: str) -> list[tuple[int, int]]:
    """(start, end) of each possible password, in order; they may overlap."""
    return sorted(found.span(1) for found in (_AFTER_USER.match(url), _TOKEN_AS_USER.match(url), *_PARAMETER.finditer(url)) if found)
