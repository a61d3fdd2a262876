"""Merges the class names of nodes that each have only some classes, as a model from sums allows. Does no I/O."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Mapping, Sequence

from fog_common.grouping import grouped
from fog_common.wire.text import format_list


def merged_class_names(names_by_node: Collection[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the classes that any node names. They are sorted, unless all nodes have the same ones."""
    if len(set(names_by_node)) == 1:
        return next(iter(names_by_node))
    return tuple(sorted({name for names in names_by_node for name in names}))


def spelling_key(name: str) -> str:
    """Return what the spellings of one class have in common. In a code such as `B`, `Co` or `AaBb`, the case counts."""
    words = re.sub(r"(?<=[^\W\d_])[ _-](?=[^\W\d_])", " ", unicodedata.normalize("NFKC", name).rstrip(".,;:"))
    is_word = sum(map(str.isalpha, name)) > 2 and all(
        word[1:] in (word[1:].lower(), word.upper()[1:]) for word in words.split()
    )
    return words.lower() if is_word or words.lower() in ("ok", "ng", "no") else name


def box_classes_problem(names_by_node: Mapping[str, tuple[str, ...]]) -> str | None:
    """Return why the classes of the boxes on these nodes cannot be merged, or None if they can."""
    if names_by_node and not any(names_by_node.values()):
        return "no node has a photo with a box; label the objects, see `fogctl docs train-a-detector`"
    numbered = [node for node, names in names_by_node.items() if names and all(map(str.isdecimal, names))]
    named = [node for node, names in names_by_node.items() if names and not any(map(str.isdecimal, names))]
    if numbered and named:
        return (
            f"the classes have only numbers on {format_list(numbered, 4)}, but names on {format_list(named, 4)}; "
            "put a file classes.txt with a name on each line beside the numbered labels"
        )
    return spelling_problem(names_by_node)


def spelling_problem(names_by_node: Mapping[str, tuple[str, ...]]) -> str | None:
    """Return a problem if two nodes spell one class differently, which would make it two."""
    nodes_by_name = grouped((name, node) for node, names in names_by_node.items() for name in names)
    first_spellings: dict[str, str] = {}
    for name, nodes in nodes_by_name.items():
        first = first_spellings.setdefault(spelling_key(name).casefold().replace(" ", ""), name)
        if len(name) > 1 and set(nodes).isdisjoint(nodes_by_name[first]):  # a node that has both means two classes
            return (
                f"a class is called {first} on {format_list(nodes_by_name[first], 4)}, but {name} on "
                f"{format_list(nodes, 4)}; spell it alike, or give different classes clearly different names"
            )
    return None


def needs_renumbering(names: Sequence[str], job_names: Sequence[str]) -> bool:
    """Whether the job has all of a node's classes `names`, but gives them other numbers or has more."""
    return bool(names) and tuple(names) != tuple(job_names) and set(names) <= set(job_names)


def renumbered_counts(counts: tuple[int, ...], names: Sequence[str], job_names: Sequence[str]) -> tuple[int, ...]:
    """Return the counts of a node's classes `names` in the order of the job's classes."""
    if not counts or not needs_renumbering(names, job_names):
        return counts
    count_by_name = dict(zip(names, counts, strict=False))
    return tuple(count_by_name.get(name, 0) for name in job_names)
