"""Selects the nodes, jobs or versions that one command acts on.

A *selector* is a pattern such as `pi-*` in the place of a name, or an option that filters, such as `--on site=hall`.
Several patterns add up, and each option narrows the choice.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.api.fleet import NodeSummary
from fog_common.wire.text import format_list

if TYPE_CHECKING:
    from fog_learning.job.sections import NodeSelector

_SECONDS_PER_UNIT: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
MAX_LEARNING_DAYS: Final = 90


def is_pattern(text: str) -> bool:
    return not set(text).isdisjoint("*?[")


def is_one_name(arguments: Sequence[str]) -> bool:
    return len(arguments) == 1 and not is_pattern(arguments[0])


def matching_names(patterns: Sequence[str], names: Collection[str], noun: str) -> list[str]:
    """Return the names that match one of the patterns, or all names if there is no pattern.

    Raises ConfigError for a pattern that matches nothing, since it is probably mistyped.
    """
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            known = f"there are {format_list(list(names))}" if names else "there are none"
            raise ConfigError(f"no {noun} matches {pattern!r}; {known}")
    return [name for name in names if any(fnmatchcase(name, pattern) for pattern in patterns or ("*",))]


def matching_nodes(patterns: Sequence[str], on: Sequence[str], nodes: Sequence[NodeSummary]) -> list[NodeSummary]:
    """Return the nodes that match a pattern and all conditions of `--on`. Raises ConfigError if there are none."""
    names = set(matching_names(patterns, [node.node for node in nodes], "node"))
    matches = [node for node in nodes if node.node in names]
    if not on:
        return matches
    select = parse_node_selector(on)
    matches = [
        node
        for node in matches
        if (not select.names or node.node in select.names)
        and (not select.tier or node.tier in select.tier)
        and (not select.site or node.site in select.site)
        and (select.labels or {}).items() <= node.labels.items()
    ]
    if not matches:
        raise ConfigError(
            f"no node matches {' and '.join(map(repr, [*patterns, *on]))}; "
            "`fogctl node list` shows their tiers, sites and labels"
        )
    return matches


def parse_node_selector(on: Sequence[str]) -> NodeSelector:
    """Parse the values of `--on`. Raises ConfigError for a bad one."""
    from fog_learning.job.sections import NodeSelector
    from fogctl.serving_job import with_node_selection

    document = with_node_selection(config.Document({}, ""), on, section="select")
    return document.to(dict[str, NodeSelector]).get("select", NodeSelector())


def parse_duration_s(text: str) -> float | None:
    """Parse a time with its unit, such as `90s` or `7d`. Return None if the text is something else."""
    match = re.fullmatch(r"(\d{1,8}(?:\.\d+)?) ?(s|min|m|h|d)", text)
    return float(match[1]) * _SECONDS_PER_UNIT[match[2]] if match else None


def parse_age_s(text: str | None) -> float | None:
    """Parse the value of `--older-than`, which is None if the option is not given."""
    if text is None:
        return None
    if (seconds := parse_duration_s(text)) is None:
        raise ConfigError(f"--older-than: expected a time with its unit, such as 12h or 30d, got {text!r}")
    return seconds


def parse_learning_s(text: str | None, option: str) -> float | None:
    """Parse a learning period, which is None if the option is not given."""
    if text is None:
        return None
    if not 1 <= (seconds := parse_duration_s(text) or 0.0) <= MAX_LEARNING_DAYS * 86_400:
        raise ConfigError(f"{option}: expected a time from 1s to {MAX_LEARNING_DAYS}d, such as 10m or 7d, got {text!r}")
    return seconds
