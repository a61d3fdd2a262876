"""Removes passwords and tokens from the text of the agent's own log, which operators can fetch.

It hides those of the node's configuration wherever they stand, and anything else that has the form of one.
"""

from __future__ import annotations

import contextlib
import re
from typing import Final
from urllib.parse import quote, quote_plus, unquote

from fog_agent.shared.config import AgentConfig
from fog_common.errors import ConfigError
from fog_common.system.credentials import read_credential
from fog_common.urls import REDACTED, secret_spans

MIN_UNIQUE_LENGTH: Final = 6
"""A shorter secret is hidden only where it stands alone, since it may be a part of an ordinary word."""
_URL: Final = re.compile(r"\b(?P<scheme>[a-z][a-z0-9+]{1,15})://(?P<rest>\S+)", re.IGNORECASE)
_SECRET_AFTER_PREFIX: Final = tuple(
    re.compile(pattern, re.IGNORECASE)
    for pattern in (
        r"(\bfog\d\.[a-z0-9-]{1,64}\.)[\w-]{8,}",  # an enrolment line
        r"(\bbearer |\bauthorization['\"]?[:=] ?['\"]?(?:basic |digest ))[^\s'\"]+",
        r"((?:password|passwd|pwd|secret|token|api[_-]?key)['\"]? ?[:=] ?)(?:b?'[^']*'|b?\"[^\"]*\"|\S+)",
        r"((?<![\w/])[\w.-]{1,64}:)(?!//)\S{1,200}(?=@[\w\[])",  # user:password@host without a scheme
    )
)


class PasswordFilter:
    """Knows the secrets that the configuration and its files hold when the filter is made."""

    def __init__(self, config: AgentConfig) -> None:
        forms = {form for secret in _configured_secrets(config) for form in _spellings(secret) if form.strip()}
        patterns = [
            re.escape(form) if len(form) >= MIN_UNIQUE_LENGTH else rf"(?<![^\W_]){re.escape(form)}(?![^\W_])"
            for form in sorted(forms, key=len, reverse=True)
        ]
        self._known_secrets = re.compile("|".join(patterns)) if patterns else None

    def hide(self, text: str) -> str:
        """Return the text with `***` in place of each secret."""
        if self._known_secrets is not None:
            text = self._known_secrets.sub(REDACTED, text)
        text = _URL.sub(_url_without_secrets, text)
        for pattern in _SECRET_AFTER_PREFIX:
            text = pattern.sub(rf"\g<1>{REDACTED}", text)
        return text


def _configured_secrets(config: AgentConfig) -> set[str]:
    files = [config.broker.password_file, config.http.token_file, config.http.label_token_file]
    files += [broker.password_file for broker in config.brokers.values()]
    files += [source.password_file for source in config.sources.values()]
    secrets = {config.broker.password}
    for file in filter(None, files):
        with contextlib.suppress(ConfigError):  # what the agent cannot read, it cannot log
            secret = read_credential(file, "password_file")
            secrets |= {secret, secret.strip(), *secret.splitlines()}
    for url in (source.address for source in config.sources.values()):
        secrets |= {url[start:end] for start, end in secret_spans(url)}
    return secrets


def _spellings(secret: str) -> set[str]:
    """Return the ways in which a URL or an exception may spell a secret."""
    return {
        spelling
        for text in (secret, unquote(secret))
        for spelling in (text, quote(text, safe=""), quote_plus(text), repr(text)[1:-1], repr(text.encode())[2:-1])
    }


def _url_without_secrets(url: re.Match[str]) -> str:
    """Drop the login and the query. A camera may take its password in the path, so that is dropped too."""
    scheme = url["scheme"]
    login, at_sign, address = url["rest"].rpartition("@")
    if re.search(r"[/?#]", login):  # the host cannot be told from a part of the password
        return f"{scheme}://{REDACTED}"
    separators = r"[/?#;]" if scheme.lower().startswith("rt") else r"[?#;]"
    address = re.sub(rf"({separators}).+", rf"\g<1>{REDACTED}", address)
    return f"{scheme}://{REDACTED + at_sign if at_sign else ''}{address}"
