"""Formats the problems that nodes report, for a job's status and log.

Problems that several nodes share are merged into one line. A text that names a task (such as `trainer-2`) or a slot can
be given the name of the node behind it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from typing import Final

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.grouping import grouped
from fog_common.wire.text import format_list, mask_paths_and_numbers

MAX_TEXT_CHARS: Final = 10_000
"""The longest text for a user, who could otherwise be shown every node of a large fleet.

These texts are also stored in the coordinator's database, whose rows cannot be decoded if a text is far too long.
"""
MAX_NAMED_NODES: Final = 3
"""Up to this many nodes with the same problem are all named. Of more nodes, only the first two are."""


def truncate_text(text: str) -> str:
    return text if len(text) <= MAX_TEXT_CHARS else f"{text[:MAX_TEXT_CHARS]}…"


def group_by_value(values: Mapping[str, Hashable]) -> list[list[str]]:
    """Group the nodes that have the same value. The group of the first node comes first."""
    return list(grouped((value, name) for name, value in values.items()).values())


def unknown_name_error(noun: str, name: str, known: Iterable[str], if_none: str = "") -> ConfigError:
    """Return the error for a name that is not among the known ones. `if_none` is the hint when none is known."""
    names = sorted(known)
    hint = if_none if if_none and not names else config.unknown_name_message(name, names, noun)
    return ConfigError(f"{noun} {name!r}: {hint}")


def merge_problems(problems: Iterable[tuple[str, str]]) -> list[str]:
    """Merge (node, text) pairs into one line per text, in order of first appearance.

    A line looks like 'pi-1, pi-2 and 10 more: torch is missing'.
    """
    nodes = grouped((text, name) for name, text in dict.fromkeys(problems))
    return [
        f"{format_list(names, MAX_NAMED_NODES if len(names) <= MAX_NAMED_NODES else 2)}: {text}"
        for text, names in nodes.items()
    ]


class SimilarProblems:
    """Nodes whose error texts differ at most in paths and numbers. The text of the first node stands for all."""

    def __init__(self, node: str, text: str) -> None:
        self.nodes = {node: None}  # used as an ordered set
        self._first_text = text
        self._texts_differ = False

    def add(self, node: str, text: str) -> None:
        self.nodes[node] = None
        self._texts_differ |= text != self._first_text

    @property
    def text(self) -> str:
        if self._texts_differ and len(self.nodes) > 1:
            return f"{self._first_text} (on {next(iter(self.nodes))}; similar on the others)"
        return self._first_text


def group_similar(problems: Iterable[tuple[str, str]]) -> list[SimilarProblems]:
    """Group (node, error text) pairs by their cause. Different texts from one node count as different causes."""
    groups: dict[tuple[str, int], SimilarProblems] = {}
    occurrences = Counter[tuple[str, str]]()
    for node, text in dict.fromkeys(problems):
        masked_text = mask_paths_and_numbers(text)
        occurrences[node, masked_text] += 1
        groups.setdefault((masked_text, occurrences[node, masked_text]), SimilarProblems(node, text)).add(node, text)
    return list(groups.values())


def merge_similar_problems(problems: Iterable[tuple[str, str]]) -> list[str]:
    """Merge workers' errors as `merge_problems` does, but also texts that differ only in paths and numbers."""
    return merge_problems((node, group.text) for group in group_similar(problems) for node in group.nodes)


def add_node_names(text: str, owners: Mapping[str, str]) -> str:
    """Insert the node before each task and slot that a text mentions.

    For example, 'slot 2: no data' becomes 'pi-3 (slot 2): no data'. `owners` maps tasks and slots to their nodes, as
    `Job.owners` does.
    """
    return re.sub(
        r"\b(slot \d+|[a-z][a-z0-9-]*-\d+)\b",
        lambda match: f"{owners[match[0]]} ({match[0]})" if match[0] in owners else match[0],
        text,
    )
