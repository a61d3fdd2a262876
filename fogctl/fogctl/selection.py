"""Selects the nodes, jobs or versions that one command acts on.

A *selector* is a pattern such as `pi-*` in the place of a name, or an option that filters, such as `--on site=hall`.
Several patterns add up, and each option narrows the choice.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.api.fleet import NodeSummary
from fog_common.wire.text import format_list
from fogctl.durations import parse_duration_s

if TYPE_CHECKING:
    from fog_learning.job.sections import NodeSelector

MAX_LEARNING_S: Final = 90 * 86_400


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
    matches = [node for node in matches if select.admits(node.node, node.tier, node.site, node.labels)]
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


def parse_age_s(text: str | None) -> float | None:
    """Parse the value of `--older-than`, which is None if the option is not given."""
    return None if text is None else parse_duration_s(text, "--older-than", min_s=0)


def parse_learning_s(text: str | None, option: str) -> float | None:
    """Parse a learning period, which is None if the option is not given."""
    return None if text is None else parse_duration_s(text, option, max_s=MAX_LEARNING_S)
