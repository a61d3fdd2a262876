"""One address under `notify`, to which Apprise sends. Only a coordinator that has addresses imports this module.

Any part of an address may be a token, and Apprise, its libraries and the servers all quote addresses. So none of their
words is passed on: their logs end here, and the reason for a failure is made of status codes and types of errors.
"""

from __future__ import annotations

import http.client
import logging
import os
import re
import smtplib
import socket
import ssl
import sys
from collections.abc import Sequence
from contextvars import ContextVar
from traceback import walk_tb
from typing import Any, Final

import apprise

from fog_common.bus.tls import is_loopback
from fog_common.errors import ConfigError
from fog_coordinator.shell.message_text import timeout_reason, title_and_body
from fog_coordinator.state.effects import Notice

SOCKET_TIMEOUT_S: Final = 15.0
"""Apprise waits for 4 s. A mail server that is slower would get the same message again and again."""
_LOGGERS: Final = ("apprise", "urllib3", "requests_oauthlib", "oauthlib")
_REASONS: Final = {
    ssl.SSLCertVerificationError: "the server's certificate is not trusted",
    ssl.SSLError: "TLS has failed; check the scheme and the port",
    socket.gaierror: "the host's name cannot be resolved",
    http.client.RemoteDisconnected: "the server has closed the connection",
    smtplib.SMTPServerDisconnected: "the mail server has closed the connection",
    smtplib.SMTPAuthenticationError: "the mail server refuses the user or the password",
    smtplib.SMTPSenderRefused: "the mail server refuses the sender",
    smtplib.SMTPRecipientsRefused: "the mail server refuses the recipient",
    smtplib.SMTPNotSupportedError: "the mail server offers no STARTTLS or no login",
}
_OVER_QUOTA: Final = "the server answers HTTP 429 with ntfy's code 42908: its daily quota of messages is used up"
_SEVERITIES: Final = {"alarm": "failure", "slow": "warning", "end": "success", "test": "info"}
_RISING_PRIORITIES: Final = ("gotify", "growl", "join", "prowl", "pushover")
"""The services whose priority is a number that rises with the urgency."""
_reason: ContextVar[str] = ContextVar("reason")


class _ReasonHandler(logging.Handler):
    """Apprise only returns False, but it logs a status code, and it logs while it handles an exception."""

    def emit(self, record: logging.LogRecord) -> None:
        # ntfy appends two digits of its own.
        if record.levelno >= logging.WARNING and (status := re.search(r"error=(\d{3})(\d*)\.?$", record.getMessage())):
            text = f"the server answers HTTP {status[1]} {http.client.responses.get(int(status[1]), '')}".strip()
            _reason.set(_OVER_QUOTA if status.groups() == ("429", "08") else text)
        elif isinstance(error := sys.exception(), OSError):
            _reason.set(_describe(error) or f"the connection has failed ({type(error).__name__})")


def _describe(error: BaseException | None, *effects: BaseException) -> str:
    """Describe the innermost cause that is known, if there is one."""
    if error is None:
        return ""
    if reason := _describe(error.__cause__ or error.__context__, error, *effects):
        return reason
    if isinstance(error, TimeoutError):
        return timeout_reason(entry for each in (error, *effects) for entry in walk_tb(each.__traceback__))
    is_passing = isinstance(error, smtplib.SMTPAuthenticationError) and error.smtp_code < 500
    if not is_passing and (reason := next((text for kind, text in _REASONS.items() if isinstance(error, kind)), "")):
        return reason
    if isinstance(error, smtplib.SMTPResponseException):
        return f"the mail server answers {error.smtp_code}"
    return os.strerror(error.errno).lower() if isinstance(error, OSError) and isinstance(error.errno, int) else ""


class MessageAddress:
    def __init__(self, url: str, number: int) -> None:
        """Check the address without contacting it. A ConfigError names it by its `number`."""
        for logger in map(logging.getLogger, _LOGGERS):
            logger.handlers, logger.propagate = [_ReasonHandler()], False
        logging.getLogger("apprise").setLevel(logging.DEBUG)
        self._url = url
        try:
            plugin = self._plugin()
        except Exception:
            plugin = None
        if problem := _address_problem(url, plugin):
            raise ConfigError(f"notify: address {number} {problem} (`fogctl docs notifications`)")
        self.service = type(plugin).__name__.removeprefix("Notify").lower()

    def send(self, notices: Sequence[Notice]) -> str:
        """Send one message, and return why that has failed, or "". It blocks, and any thread may call it."""
        # requests has a list of CAs of its own, and takes only one file or folder in its place.
        system = ssl.get_default_verify_paths()
        stores: list[str | bool] = [system.cafile, system.capath, True]
        for store in filter(None, stores):
            if (problem := self._send(notices, store)) != _REASONS[ssl.SSLCertVerificationError]:
                break
        return problem

    def _send(self, notices: Sequence[Notice], ca_store: str | bool) -> str:
        kinds = {notice.kind for notice in notices}
        severity = next(severity for kind, severity in _SEVERITIES.items() if kind in kinds)
        try:
            plugin = self._plugin()
            plugin.verify_certificate = plugin.verify_certificate and ca_store
            if kinds <= {"slow", "end"}:
                self._limit_priority(plugin, is_quiet="end" not in kinds)
            if not re.search(r"[?&][cr]to=", self._url):
                plugin.socket_connect_timeout = plugin.socket_read_timeout = SOCKET_TIMEOUT_S
            title, body = title_and_body(notices)
            _reason.set("the service has not taken the message")
            is_sent = plugin.notify(title=title, body=body, notify_type=severity, body_format=apprise.NotifyFormat.TEXT)
        except Exception as error:
            return _describe(error) or f"Apprise has failed with {type(error).__name__}"
        return "" if is_sent else _reason.get()

    def _limit_priority(self, plugin: Any, is_quiet: bool) -> None:
        """An end wakes nobody, and a slow change has the priority below that."""
        if self.service == "ntfy" and plugin.priority not in ("min", "low"):
            plugin.priority = "low" if is_quiet else "default"
        elif self.service in _RISING_PRIORITIES:
            priorities = plugin.template_args["priority"]
            lower = max(each for each in priorities["values"] if each < priorities["default"])
            plugin.priority = min(plugin.priority, lower if is_quiet else priorities["default"])

    def _plugin(self) -> Any:
        # Phones would fetch Apprise's icons from a public host. A redirect turns a POST into a GET, which succeeds
        # and delivers nothing.
        asset = apprise.AppriseAsset(
            app_id="foglearn", app_desc="foglearn", image_url_mask="", image_url_logo="", http_redirects=False
        )
        return apprise.Apprise.instantiate(self._url, asset=asset)


def _address_problem(url: str, plugin: Any) -> str:
    if re.search(r"[\s,]\w+://", url):
        return "holds several URLs; give each a line of its own"
    if plugin is None:
        hint = "; a webhook is written jsons://HOST/PATH" if url.startswith("http") else ""
        return f"is not a URL that Apprise understands{hint}"
    kind = type(plugin).__name__
    if kind == "NotifyNtfy":
        # Apprise takes a lone or mistyped host for a topic on the public server, where anybody can read it.
        is_public_by_default = plugin.mode == "cloud" and not re.match(r"\w+://([^/]*@)?ntfy\.sh/", url)
        if is_public_by_default or not plugin.topics:
            return "needs both a server and a topic, as in ntfys://HOST/TOPIC"
    if kind == "NotifyEmail" and not plugin.targets:
        return "has no valid recipient; name one with `to=`"
    # If one recipient failed for good, the others would get every retry.
    if len(plugin) > 1 or getattr(plugin, "cc", None) or getattr(plugin, "bcc", None):
        return "has several recipients; list one address for each"
    if kind == "NotifyEmail" and plugin.password and not (plugin.secure or is_loopback(plugin.smtp_host)):
        return "" if "mode=insecure" in url else "would send its password without TLS; write mailtos://"
    return ""
