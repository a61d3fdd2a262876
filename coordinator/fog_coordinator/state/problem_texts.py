"""Nodes in texts for a person: lists of them, equal problems of several, and the nodes behind tasks and slots."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from typing import Final

from fog_common.wire.text import format_list, mask_paths_and_numbers

MAX_TEXT_CHARS: Final = 10_000
"""Characters of one text for a person, which may name every node of a large fleet. Rows of the journal with longer ones could not be read."""
MAX_NAMED_NODES: Final = 3
"""Largest number of nodes with one problem that are all named; of more nodes, the first two are."""


def truncate_text(text: str) -> str:
    return text if len(text) <= MAX_TEXT_CHARS else f"{text[:MAX_TEXT_CHARS]}…"


def group_by_value(values: Mapping[str, Hashable]) -> list[list[str]]:
    """Groups of nodes with the same value, the first node's group first."""
    groups: dict[Hashable, list[str]] = {}
    for name, value in values.items():
        groups.setdefault(value, []).append(name)
    return list(groups.values())


def merge_problems(problems: Iterable[tuple[str, str]]) -> list[str]:
    """(node, text) … -> one line per text: 'pi-1, pi-2 and 10 more: torch is missing', in the order of the first of each."""
    nodes: dict[str, list[str]] = {}
    for name, text in dict.fromkeys(problems):
        nodes.setdefault(text, []).append(name)
    return [
        f"{format_list(names, MAX_NAMED_NODES if len(names) <= MAX_NAMED_NODES else 2)}: {text}"
        for text, names in nodes.items()
    ]


class SimilarProblems:
    """Nodes whose words have the same gist. The words of the first stand for all."""

    def __init__(self, node: str, text: str) -> None:
        self.nodes = {node: None}
        self._first_text, self._texts_differ = text, False

    def add(self, node: str, text: str) -> None:
        self.nodes[node] = None
        self._texts_differ |= text != self._first_text

    @property
    def text(self) -> str:
        return (
            f"{self._first_text} (on {next(iter(self.nodes))}; similar on the others)"
            if self._texts_differ and len(self.nodes) > 1
            else self._first_text
        )


def group_similar(problems: Iterable[tuple[str, str]]) -> list[SimilarProblems]:
    """(node, a worker's words) … -> one group per mistake. Different words of one node are different mistakes."""
    groups: dict[tuple[str, int], SimilarProblems] = {}
    seen = Counter[tuple[str, str]]()
    for node, text in dict.fromkeys(problems):
        kind = mask_paths_and_numbers(text)
        seen[node, kind] += 1
        groups.setdefault((kind, seen[node, kind]), SimilarProblems(node, text)).add(node, text)
    return list(groups.values())


def merge_similar_problems(problems: Iterable[tuple[str, str]]) -> list[str]:
    """As `merge_problems`, for the words of workers: one line per mistake."""
    return merge_problems((node, group.text) for group in group_similar(problems) for node in group.nodes)


def add_node_names(text: str, owners: Mapping[str, str]) -> str:
    """A task's text with the node before each task and slot: 'slot 2: no data' -> 'pi-3 (slot 2): no data'. owners: see Job.owners."""
    return re.sub(
        r"\b(slot \d+|[a-z][a-z0-9-]*-\d+)\b",
        lambda match: f"{owners[match[0]]} ({match[0]})" if match[0] in owners else match[0],
        text,
    )
