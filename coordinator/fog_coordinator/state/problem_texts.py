"""Nodes in texts for a person: lists of them, equal problems of several, and the nodes behind tasks and slots."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from typing import Final

from fog_common.wire.text import gist, listed

LONGEST: Final = 10_000
"""Characters of one text for a person, which may name every node of a large fleet. Rows of the journal with longer ones could not be read."""
FEW: Final = 3
"""Largest number of nodes with one problem that are all named; of more nodes, the first two are."""


def cut(text: str) -> str:
    return text if len(text) <= LONGEST else f"{text[:LONGEST]}…"


def by_value(of: Mapping[str, Hashable]) -> list[list[str]]:
    """Groups of nodes with the same value, the first node's group first."""
    groups: dict[Hashable, list[str]] = {}
    for name, value in of.items():
        groups.setdefault(value, []).append(name)
    return list(groups.values())


def merged(problems: Iterable[tuple[str, str]]) -> list[str]:
    """(node, text) … -> one line per text: 'pi-1, pi-2 and 10 more: torch is missing', in the order of the first of each."""
    nodes: dict[str, list[str]] = {}
    for name, text in dict.fromkeys(problems):
        nodes.setdefault(text, []).append(name)
    return [f"{listed(names, FEW if len(names) <= FEW else 2)}: {text}" for text, names in nodes.items()]


class Alike:
    """Nodes whose words have the same gist. The words of the first stand for all."""

    def __init__(self, node: str, words: str) -> None:
        self.nodes = {node: None}
        self._words, self._differ = words, False

    def add(self, node: str, words: str) -> None:
        self.nodes[node] = None
        self._differ |= words != self._words

    @property
    def text(self) -> str:
        return f"{self._words} (on {next(iter(self.nodes))}; similar on the others)" if self._differ and len(self.nodes) > 1 else self._words


def grouped(problems: Iterable[tuple[str, str]]) -> list[Alike]:
    """(node, a worker's words) … -> one group per mistake. Different words of one node are different mistakes."""
    groups: dict[tuple[str, int], Alike] = {}
    seen = Counter[tuple[str, str]]()
    for node, words in dict.fromkeys(problems):
        kind = gist(words)
        seen[node, kind] += 1
        groups.setdefault((kind, seen[node, kind]), Alike(node, words)).add(node, words)
    return list(groups.values())


def mistakes(problems: Iterable[tuple[str, str]]) -> list[str]:
    """As `merged`, for the words of workers: one line per mistake."""
    return merged((node, group.text) for group in grouped(problems) for node in group.nodes)


def with_nodes(text: str, owners: Mapping[str, str]) -> str:
    """A task's text with the node before each task and slot: 'slot 2: no data' -> 'pi-3 (slot 2): no data'. owners: see Job.owners."""
    return re.sub(r"\b(slot \d+|[a-z][a-z0-9-]*-\d+)\b", lambda found: f"{owners[found[0]]} ({found[0]})" if found[0] in owners else found[0], text)
