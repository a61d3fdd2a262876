"""Merges the class names of nodes that each have only some classes, as a model from sums allows. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence


def merged_class_names(names_by_node: Collection[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the classes that any node names. They are sorted, unless all nodes have the same ones."""
    if len(set(names_by_node)) == 1:
        return next(iter(names_by_node))
    return tuple(sorted({name for names in names_by_node for name in names}))


def needs_renumbering(names: Sequence[str], job_names: Sequence[str]) -> bool:
    """Whether the job has all of a node's classes `names`, but gives them other numbers or has more."""
    return bool(names) and tuple(names) != tuple(job_names) and set(names) <= set(job_names)


def renumbered_counts(counts: tuple[int, ...], names: Sequence[str], job_names: Sequence[str]) -> tuple[int, ...]:
    """Return the counts of a node's classes `names` in the order of the job's classes."""
    if not counts or not needs_renumbering(names, job_names):
        return counts
    count_by_name = dict(zip(names, counts, strict=False))
    return tuple(count_by_name.get(name, 0) for name in job_names)
