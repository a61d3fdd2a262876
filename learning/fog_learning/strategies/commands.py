"""The commands by which a server makes the next model: `take` for each update, `merge` for their mean, and `ServerStrategy` after it. Pure.

| op         | inputs                         | numbers in                                    | outputs         | numbers out   |
|------------|--------------------------------|-----------------------------------------------|-----------------|---------------|
| accumulate | sum?, add, like                | n, without                                    | sum             | n             |
| vet        | add, like                      | without                                       |                 |               |
| mean       | sum                            |                                               | weights         | n, bytes      |
| combine    | like, add0, add1 …             | rule, byzantine, clip, updates, n0 …, without | weights         | bytes, median |
| server_opt | weights, mean, m?, v?          | kind, lr, beta1, beta2, eps, round            | weights, m, v?  |               |
| aggregate  | weights, mean, state?, add0? … | round, count, examples, updates, n0 …         | weights, state? |               |

`accumulate_all` adds a batch of updates, with inputs as of `combine` (fog_learning.strategies.commands).
like: the weights that the aggregating task sent out; without: blocks that the updates lack, separated by commas.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Blob, Command, Handle, OpNumbers, Ref, Run, Tag
from fog_learning.core.round_settings import OptimizerSettings
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import JobFile

BATCH: Final = 32
"""Updates of a batch. A round of at most twice as many has no batches."""
SMALL_BYTES: Final = 256 * 1024
"""Size of the largest update that waits for others."""


class UpdateBatches(Struct):
    """Small updates of a large round are added in batches, because the fixed cost of an op exceeds that of adding one of them.

    A batch is added whole or not at all. If it fails, its updates are added one by one, so that only the bad ones are refused, each with its
    reason.

    Takes the Runs of `commands.take`, whose tags are (name, round, index of the update, …). A batch has these three of its first update.
    """

    held: list[Run] = field(default_factory=list)
    running: dict[int, list[Run]] = field(default_factory=dict)
    """Index in the tag of a running op -> the Runs that it stands for."""

    @property
    def busy(self) -> bool:
        """Some updates are neither added nor refused, so that the round cannot close."""
        return bool(self.held or self.running)

    def add(self, run: Run, members: int) -> list[Command]:
        """The ops to be run now. members: tasks that take part in the round."""
        update = run.refs["add"]
        if members <= 2 * BATCH or run.op != "accumulate" or not isinstance(update, Blob) or update.size > SMALL_BYTES:
            return [run]
        self.held.append(run)
        return self._begin() if len(self.held) >= BATCH else []

    def flush(self) -> list[Command]:
        """The round is due to close: add the rest, once the running ops have ended."""
        return self._begin() if self.held and not self.running else []

    def ended(self, index: int) -> bool:
        """The op with this index has ended; returns whether it was the last one running."""
        return self.running.pop(index, None) is not None and not self.running

    def singly(self, index: int) -> list[Command]:
        """The batch with this index has failed."""
        runs = self.running.pop(index, [])
        self.running |= {int(run.tag[2]): [run] for run in runs}
        return [*runs]

    def _begin(self) -> list[Command]:
        runs, self.held = self.held, []
        first = runs[0]
        self.running[int(first.tag[2])] = runs
        refs = {"sum": first.refs["sum"], "like": first.refs["like"], **{f"add{i}": run.refs["add"] for i, run in enumerate(runs)}}
        numbers = {"updates": len(runs), "without": first.numbers["without"], **{f"n{i}": run.numbers["n"] for i, run in enumerate(runs)}}
        return [Run("accumulate_all", refs, first.tag[:3], numbers, first.into)]


def add_each(accumulate: Callable[..., tuple[Mapping[str, Any], Any]], total: Any, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> Any:
    """For a backend: `total` with the updates of a batch. accumulate: that op, as a function of inputs and numbers."""
    for i in range(int(numbers["updates"])):
        one = {"sum": total, "add": inputs[f"add{i}"], "like": inputs["like"]}
        total = accumulate(one, {"n": numbers[f"n{i}"], "without": numbers["without"]})[0]["sum"]
    return total


class ServerStrategy(Struct):
    """The step from a round's mean to the next weights, and its state: a server optimiser, or the job's `strategy`. A job's root holds it."""

    optimizer: OptimizerSettings | None = None
    """None: the job's `strategy`."""
    state: dict[str, Ref] = field(default_factory=dict)

    @classmethod
    def of(cls, job: JobFile, plan: OptimizerSettings) -> ServerStrategy | UnsetType:
        """UNSET if the mean is the next model."""
        if job.strategy is not UNSET:
            return cls()
        keys = {name: getattr(plan, name) for name in OptimizerSettings.__struct_fields__}
        return UNSET if plan.server_optimizer == "none" else cls(OptimizerSettings(**keys))

    def after(self, mean: Run, weights: Ref, number: int, slots: Sequence[int], examples: float) -> list[Run]:
        """`mean` is the op that would give the next `weights` without a strategy. It gets the tag ("mean", number), and the step takes its tag.

        slots: of the nodes whose updates are in the mean, in their order.
        """
        each = [(mean.refs[f"add{i}"], float(mean.numbers[f"n{i}"])) for i in range(int(mean.numbers["updates"]))] if _keeps(mean) else []
        step = self.step(weights, handle := Handle(f"mean{number}"), mean.tag, number, len(slots), examples, each)
        if len(each) == len(slots):
            step = replace(step, numbers={**step.numbers, **{f"slot{i}": slot for i, slot in enumerate(slots)}})
        return [replace(mean, tag=("mean", number), into={"weights": handle}), replace(step, into=mean.into)]

    def step(self, weights: Ref, mean: Ref, tag: Tag, number: int, count: int, examples: float, each: Sequence[tuple[Ref, float]] = ()) -> Run:
        """The op that makes the next weights of round `number` from those with which it began, and the mean of `count` nodes' updates.

        each: (model, examples) in slot order, with `aggregation: each`. Pass the op's outputs to `stepped`.
        """
        refs = {"weights": weights, "mean": mean, **self.state}
        if (keys := self.optimizer) is not None:
            numbers: OpNumbers = {"kind": keys.server_optimizer, "lr": keys.server_lr, "beta1": keys.beta1, "beta2": keys.beta2, "eps": keys.eps}
            return Run("server_opt", refs, tag, {**numbers, "round": number})
        numbers = {"round": number, "count": count, "examples": examples, "updates": len(each), **{f"n{i}": n for i, (_, n) in enumerate(each)}}
        return Run("aggregate", refs | {f"add{i}": add for i, (add, _) in enumerate(each)}, tag, numbers)

    def stepped(self, outputs: Mapping[str, Ref]) -> Ref:
        """Keep the new state, and return the next weights."""
        self.state.clear()
        self.state.update({name: ref for name, ref in outputs.items() if name != "weights"})
        return outputs["weights"]

    def for_small_replica(self) -> ServerStrategy:
        """For the replica of a compressed job, which holds no model. An optimiser's moments can start again at zero; a user's state cannot."""
        return self if self.optimizer is None else ServerStrategy(self.optimizer)


def _keeps(mean: Run) -> bool:
    return mean.op == "combine" and mean.numbers["rule"] == "each"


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
