"""Which versions of foglearn work together (docs/how-to/upgrade.md). Pure."""

from __future__ import annotations

import re
from typing import Final

from fog_common.compat.version import VERSION

MIN_PEER_VERSION: Final = "0.1.0"
"""Oldest agent with which this coordinator works, and oldest coordinator with which this agent does."""
MIN_VERSION_FOR_STRINGS: Final = "0.2.0"
MIN_VERSION_FOR_SEALING: Final = "0.2.0"
_VERSION_PATTERN: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})")


def is_before(version: str, other: str) -> bool:
    """By their three numbers; False if one of them is unknown."""
    first, second = _VERSION_PATTERN.match(version), _VERSION_PATTERN.match(other)
    return first is not None and second is not None and [*map(int, first.groups())] < [*map(int, second.groups())]


def version_mismatch(agent_version: str, min_coordinator_version: str) -> str | None:
    """Why this coordinator and an agent of that version do not work together, after the node's name; None if they do."""
    if is_before(agent_version, MIN_PEER_VERSION):
        return (
            f"{_describe_versions(agent_version)}, which needs agents of {MIN_PEER_VERSION} or later: upgrade the node"
        )
    if is_before(VERSION, min_coordinator_version):
        return f"{_describe_versions(agent_version)}, but the agent needs {_sanitise_version(min_coordinator_version)} or later: upgrade the coordinator"
    return None


def sealing_refusal(agent_version: str) -> str | None:
    """Why an agent of that version takes no part in sealed jobs, after the node's name; None if its version is not the reason."""
    return (
        f"{_describe_versions(agent_version)}; sealed jobs need {MIN_VERSION_FOR_SEALING} or later: upgrade the node, then `fogctl enroll` it"
        if is_before(agent_version, MIN_VERSION_FOR_SEALING)
        else None
    )


def string_serving_refusal(agent_version: str) -> str | None:
    """Why an agent of that version cannot read the deployment of a model with strings, after the node's name; None if it can."""
    return (
        f"{_describe_versions(agent_version)}; models that take words need {MIN_VERSION_FOR_STRINGS} or later: upgrade the node"
        if is_before(agent_version, MIN_VERSION_FOR_STRINGS)
        else None
    )


def _describe_versions(agent_version: str) -> str:
    return f"has foglearn {_sanitise_version(agent_version)} and the coordinator has {VERSION}"


def _sanitise_version(version: str) -> str:
    """Without whatever else a node has put into it."""
    match = _VERSION_PATTERN.match(version)
    return match[0] if match is not None else "of an unknown version"
