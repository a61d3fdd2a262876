"""The errors and logs of libraries, without the passwords of a URL that they were given."""

from __future__ import annotations

import re
from urllib.parse import quote, quote_plus, unquote, unquote_plus

from fog_common.urls import REDACTED, secret_spans


def redact_url_secrets(text: str, url: str) -> str:
    """A library's text without the passwords of `url`: as written, decoded or encoded, and in the pieces that a parser took for a host or a port."""
    raw_secrets = {url[start:end] for start, end in secret_spans(url)}
    decoded_secrets = {decode(secret) for secret in raw_secrets for decode in (unquote, unquote_plus)}
    full_forms = (
        raw_secrets
        | decoded_secrets
        | {encode(secret, safe="") for secret in decoded_secrets for encode in (quote, quote_plus)}
    )
    fragments = {
        fragment for secret in raw_secrets | decoded_secrets for fragment in re.split(r"[@:/?#&;=\[\]\s]", secret)
    }
    patterns = [
        rf"(?<![^\W_]){re.escape(form)}(?![^\W_])" if len(form) < 6 else re.escape(form)
        for form in sorted(full_forms | fragments, key=len)
        if form
    ]
    return re.sub("|".join(reversed(patterns)), REDACTED, text, flags=re.IGNORECASE) if patterns else text
