"""The syntax of ids, such as the names of nodes, jobs and sites.

An id is validated where it enters the program, and trusted afterwards.
"""

from __future__ import annotations

import re
from typing import Annotated, Final

from msgspec import Meta

from fog_common.errors import ConfigError

COORDINATOR: Final = "coordinator"
"""The node id under which the coordinator is addressed. Its site is CLOUD_SITE."""
CLOUD_SITE: Final = "cloud"
TIERS: Final = ("thing", "edge", "fog", "cloud")
"""The kinds of nodes, from the smallest devices up to the data centre."""

ID_PATTERN: Final = r"[a-z0-9][a-z0-9-]{0,31}"
_ID = re.compile(ID_PATTERN)
Id = Annotated[
    str, Meta(pattern=rf"^{_ID.pattern}\Z", description="1 to 32 of a-z, 0-9 and '-', beginning with a letter or digit")
]
"""The type of ids in configuration files."""


def validate_id(text: str, subject: str = "id") -> str:
    """Return `text` if it is a valid id. Dots and slashes are excluded because they separate topic levels in brokers.

    Args:
        subject: What the error message calls the value.

    Raises:
        ConfigError: The text does not match `[a-z0-9][a-z0-9-]{0,31}`.
    """
    if not isinstance(text, str) or not _ID.fullmatch(text):
        raise ConfigError(
            f"{subject} {text!r} is not allowed: 1 to 32 of a-z, 0-9 and '-', beginning with a letter or digit"
        )
    return text


def is_id(text: str) -> bool:
    """Whether `text` is a valid id. Use this for input from the network, which must not raise a `ConfigError`."""
    return bool(_ID.fullmatch(text))
