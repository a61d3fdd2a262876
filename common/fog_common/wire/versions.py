"""Which versions of foglearn work together (docs/how-to/upgrade.md). Pure."""

from __future__ import annotations

import re
from typing import Final

from fog_common.compat.version import VERSION

OLDEST_PEER: Final = "0.1.0"
"""Oldest agent with which this coordinator works, and oldest coordinator with which this agent does."""
STRINGS_SINCE: Final = "0.2.0"
SEALS_SINCE: Final = "0.2.0"
_NUMBERS: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})")


def is_before(version: str, other: str) -> bool:
    """By their three numbers; False if one of them is unknown."""
    first, second = _NUMBERS.match(version), _NUMBERS.match(other)
    return first is not None and second is not None and [*map(int, first.groups())] < [*map(int, second.groups())]


def mismatch(agent: str, oldest_coordinator: str) -> str | None:
    """Why this coordinator and an agent of that version do not work together, after the node's name; None if they do."""
    if is_before(agent, OLDEST_PEER):
        return f"{_both(agent)}, which needs agents of {OLDEST_PEER} or later: upgrade the node"
    if is_before(VERSION, oldest_coordinator):
        return f"{_both(agent)}, but the agent needs {_numbers(oldest_coordinator)} or later: upgrade the coordinator"
    return None


def cannot_seal(agent: str) -> str | None:
    """Why an agent of that version takes no part in sealed jobs, after the node's name; None if its version is not the reason."""
    return (
        f"{_both(agent)}; sealed jobs need {SEALS_SINCE} or later: upgrade the node, then `fogctl enroll` it"
        if is_before(agent, SEALS_SINCE)
        else None
    )


def cannot_serve_strings(agent: str) -> str | None:
    """Why an agent of that version cannot read the deployment of a model with strings, after the node's name; None if it can."""
    return f"{_both(agent)}; models that take words need {STRINGS_SINCE} or later: upgrade the node" if is_before(agent, STRINGS_SINCE) else None


def _both(agent: str) -> str:
    return f"has foglearn {_numbers(agent)} and the coordinator has {VERSION}"


def _numbers(version: str) -> str:
    """Without whatever else a node has put into it."""
    match = _NUMBERS.match(version)
    return match[0] if match is not None else "of an unknown version"
