"""Connects to the coordinator's database (the journal), and turns its errors into readable messages."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any, Final

import sqlalchemy as sql
from sqlalchemy.exc import SQLAlchemyError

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


def is_postgresql(url: str) -> bool:
    return url.startswith(("postgresql:", "postgresql+psycopg", "postgres:"))


def create_engine(url: str, name: str = "foglearn", **options: Any) -> sql.Engine:
    """Create an engine, or raise one of DATABASE_ERRORS. `name` labels its sessions in PostgreSQL."""
    if not is_postgresql(url):
        return sql.create_engine(url, **options)
    parsed = sql.make_url(url)
    if "@" in (parsed.host or ""):
        raise ValueError("write an @ in the password as %40")
    if "+" not in parsed.drivername:
        driver = next(filter(find_spec, ("psycopg", "psycopg2")), None)
        if not driver:
            raise ImportError("PostgreSQL needs `pip install 'foglearn[cluster]'`")
        parsed = parsed.set(drivername=f"postgresql+{driver}")
    return sql.create_engine(parsed.set(query={**_TIMEOUTS, **parsed.query, "application_name": name}), **options)


def describe_error(error: Exception, url: str) -> str:
    """Return the first line of the driver's error, without the secrets in the URL."""
    driver_error = getattr(error, "orig", None) or error
    first_line = redact_url_secrets(str(driver_error), url).split("\n", maxsplit=1)[0]
    return " ".join(first_line.split())


def unusable_journal_error(error: Exception, url: str) -> ConfigError:
    return ConfigError(
        f"journal {without_password(url)}: {describe_error(error, url)}; "
        "check the database, and `journal` in the coordinator's configuration"
    )
