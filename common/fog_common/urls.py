"""URLs in messages, which end in logs: without their passwords. Pure.

A URL that appears in an error is often malformed, so it is not parsed: whatever may be a password is hidden.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import quote, quote_plus, unquote, unquote_plus

HIDDEN: Final = "***"
_AFTER_USER: Final = re.compile(r"(?:[\w+.-]+://)?+(?!/)[^:]*:(.+)@", re.DOTALL)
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


def redacted(text: str, url: str) -> str:
    """A library's text without the passwords of `url`: as written, decoded or encoded, and in the pieces that a parser took for a host or a port."""
    written = {url[start:end] for start, end in secret_spans(url)}
    decoded = {decode(secret) for secret in written for decode in (unquote, unquote_plus)}
    whole = written | decoded | {encode(secret, safe="") for secret in decoded for encode in (quote, quote_plus)}
    pieces = {piece for secret in written | decoded for piece in re.split(r"[@:/?#&;=\[\]\s]", secret)}
    patterns = [rf"(?<![^\W_]){re.escape(each)}(?![^\W_])" if len(each) < 6 else re.escape(each) for each in sorted(whole | pieces, key=len) if each]
    return re.sub("|".join(reversed(patterns)), HIDDEN, text, flags=re.IGNORECASE) if patterns else text
