"""Connects to the coordinator's database (the journal), and turns its errors into readable messages."""

from __future__ import annotations

import os
import re
from importlib.util import find_spec
from typing import Any, Final

import sqlalchemy as sql
from sqlalchemy.exc import SQLAlchemyError

from fog_common.bus.tls import is_loopback
from fog_common.errors import ConfigError
from fog_common.system.redaction import redact_url_secrets
from fog_common.urls import without_password

DATABASE_ERRORS: Final = (SQLAlchemyError, ImportError, ValueError, TypeError)
"""The exceptions that a wrong URL, a missing driver or an unreachable server raises."""
_TIMEOUTS: Final = {
    "connect_timeout": "2",
    "tcp_user_timeout": "4000",
    "keepalives_idle": "2",
    "keepalives_interval": "1",
}
"""Timeouts for libpq, which would otherwise wait minutes for a machine that has lost power."""
_URL_PARTS: Final = re.compile(
    r"(?P<scheme_and_user>[\w+]+://(?:[^:/]*(?::[^@]*)?@)?)(?P<hosts>[^/?]*)(?P<rest>.*)", re.DOTALL
)
_HOST_AND_PORT: Final = re.compile(r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<name>[^:\[\]\s]*))(?::(?P<port>[0-9]{0,5}))?")
_FAILED_ATTEMPT: Final = re.compile(
    r"^- host: '(.*?)', port: '?(\w*)'?, hostaddr: \S+ (?:.* failed: )?(.*)", re.MULTILINE
)
"""A line of psycopg's error after it has tried several servers: the host, the port and the reason."""


def is_postgresql(url: str) -> bool:
    return url.startswith(("postgresql:", "postgresql+psycopg", "postgres:"))


def create_engine(url: str, name: str = "foglearn", **options: Any) -> sql.Engine:
    """Create an engine, or raise one of DATABASE_ERRORS. `name` labels its sessions in PostgreSQL."""
    if not is_postgresql(url):
        return sql.create_engine(url, **options)
    parsed = _parse_postgresql_url(url)
    if "+" not in parsed.drivername:
        driver = next(filter(find_spec, ("psycopg", "psycopg2")), None)
        if not driver:
            raise ImportError("PostgreSQL needs `pip install 'foglearn[cluster]'`")
        parsed = parsed.set(drivername=f"postgresql+{driver}")
    # Without an encoding, psycopg returns the text of a database in SQL_ASCII as bytes.
    defaults = {**_TIMEOUTS, "client_encoding": "utf8"}
    hosts = ",".join(parsed.normalized_query.get("host", ())) or parsed.host or ""
    if "," in hosts:
        defaults["target_session_attrs"] = "read-write"
    if not all(not host or host.startswith("/") or is_loopback(host) for host in hosts.split(",")):
        defaults["sslmode"] = os.environ.get("PGSSLMODE", "verify-full")  # libpq would trust any certificate, or none
    return sql.create_engine(parsed.set(query={**defaults, **parsed.query, "application_name": name}), **options)


def _parse_postgresql_url(url: str) -> sql.URL:
    """Parse a URL, which may have libpq's list of servers. Errors quote nothing, since any part may be the password."""
    parts = _URL_PARTS.fullmatch(url)
    if parts and "@" in parts["hosts"] + parts["rest"].partition("?")[2].partition("=")[0]:
        raise ValueError("write an @ in the password as %40")
    matches = [_HOST_AND_PORT.fullmatch(host.strip()) for host in parts["hosts"].split(",")] if parts else []
    servers = [(match["ipv6"] or match["name"], match["port"] or "") for match in matches if match]
    if not parts or len(servers) < len(matches):
        raise ValueError("expected postgresql://USER:PASSWORD@HOST:PORT/DATABASE, or several HOST:PORT with commas")
    if len(servers) == 1:
        return sql.make_url(url)
    hosts, ports = zip(*servers, strict=True)
    if not all(hosts):
        raise ValueError("the list of hosts has an empty entry")
    parsed = sql.make_url(parts["scheme_and_user"] + parts["rest"])
    if not any(ports[:-1]):  # a port that only the last host has applies to all of them
        return parsed.set(host=",".join(hosts), port=int(ports[-1]) if ports[-1] else None)
    return parsed.set(query={"host": ",".join(hosts), "port": ",".join(ports), **parsed.query})


def describe_error(error: Exception, url: str) -> str:
    """Return the first line of the driver's error, or the reason for each server, without the secrets in the URL."""
    driver_error = getattr(error, "orig", None) or error
    text = redact_url_secrets(str(driver_error), url)
    attempts = dict.fromkeys(
        f"{host}{f':{port}' if port.isdecimal() else ''}: {reason}"
        for host, port, reason in _FAILED_ATTEMPT.findall(text)
    )
    line = "; ".join(attempts) or text.split("\n", maxsplit=1)[0]
    return " ".join(line.split())


def unusable_journal_error(error: Exception, url: str) -> ConfigError:
    return ConfigError(
        f"journal {without_password(url)}: {describe_error(error, url)}; "
        "check the database, and `journal` in the coordinator's configuration"
    )
