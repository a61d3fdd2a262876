"""The ops that make one model of a round's updates, by the job's rules: a sum that grows with every update, or all of them at the end. Pure.

| op         | inputs                 | numbers in                                    | outputs | numbers out   |
|------------|------------------------|-----------------------------------------------|---------|---------------|
| accumulate | sum?, add, like        | n, without                                    | sum     | n             |
| vet        | add, like              | without                                       |         |               |
| mean       | sum                    |                                               | weights | n, bytes      |
| combine    | like, add0, add1 …     | rule, byzantine, clip, updates, n0 …, without | weights | bytes, median |

`accumulate_all` adds a batch of updates, with inputs as of `combine` (fog_learning.strategies.batching).
like: the weights that the aggregating task sent out; without: blocks that the updates lack, separated by commas.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fog_common.runtime.machine import Handle, Ref, Run, Tag
from fog_learning.job.aggregation import Aggregation


def take(rules: Aggregation, update: tuple[Ref, float], like: Ref, total: Handle, tag: Tag, without: str = "") -> Run:
    """Check an update (weights, examples) and, if the rule adds updates up, add it to `total`."""
    add, n = update
    if rules.streams:
        return Run("accumulate", {"sum": total, "add": add, "like": like}, tag, {"n": n, "without": without}, {"sum": total})
    return Run("vet", {"add": add, "like": like}, tag, {"without": without})


def merge(
    rules: Aggregation,
    updates: Sequence[tuple[Ref, float]],
    like: Ref,
    total: Handle | None,
    tag: Tag,
    into: Mapping[str, Handle] = {},
    without: str = "",
) -> Run:
    """The model of the round. updates: (weights, examples) in an order that does not depend on their arrival; total: their sum, if there is one."""
    if rules.streams:
        return Run("mean", {} if total is None else {"sum": total}, tag, into=dict(into))
    numbers: dict[str, float | int | str] = {"rule": rules.rule, "byzantine": rules.byzantine or 0, "clip": rules.clip or 0.0, "without": without}
    numbers |= {"updates": len(updates), **{f"n{i}": n for i, (_, n) in enumerate(updates)}}
    return Run("combine", {"like": like, **{f"add{i}": add for i, (add, _) in enumerate(updates)}}, tag, numbers, dict(into))


def few(rules: Aggregation, number: int) -> str:
    """Remark for a person about the last round with too few updates for the rule; '' without one (0)."""
    return f"round {number} had too few updates for {rules.rule}, so their median was taken" if number else ""
