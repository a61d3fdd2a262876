"""The errors and logs of libraries, without the passwords of a URL that they were given."""

from __future__ import annotations

import re
from urllib.parse import quote, quote_plus, unquote, unquote_plus

from fog_common.urls import HIDDEN, secret_spans


def redacted(text: str, url: str) -> str:
    """A library's text without the passwords of `url`: as written, decoded or encoded, and in the pieces that a parser took for a host or a port."""
    written = {url[start:end] for start, end in secret_spans(url)}
    decoded = {decode(secret) for secret in written for decode in (unquote, unquote_plus)}
    whole = written | decoded | {encode(secret, safe="") for secret in decoded for encode in (quote, quote_plus)}
    pieces = {piece for secret in written | decoded for piece in re.split(r"[@:/?#&;=\[\]\s]", secret)}
    patterns = [rf"(?<![^\W_]){re.escape(each)}(?![^\W_])" if len(each) < 6 else re.escape(each) for each in sorted(whole | pieces, key=len) if each]
    return re.sub("|".join(reversed(patterns)), HIDDEN, text, flags=re.IGNORECASE) if patterns else text
