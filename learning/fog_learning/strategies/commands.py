"""The commands by which a server makes the next model: `accept_update_op` for each update, `merge_updates_op` for their mean, and `ServerStrategy` after it. Pure.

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

from fog_common.runtime.machine import Blob, Command, Handle, OpParams, Ref, RunOp, Tag
from fog_learning.core.round_settings import OptimizerSettings
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import JobFile

UPDATES_PER_BATCH: Final = 32
"""Updates of a batch. A round of at most twice as many has no batches."""
MAX_BATCHED_UPDATE_BYTES: Final = 256 * 1024
"""Size of the largest update that waits for others."""


class UpdateBatches(Struct):
    """Small updates of a large round are added in batches, because the fixed cost of an op exceeds that of adding one of them.

    A batch is added whole or not at all. If it fails, its updates are added one by one, so that only the bad ones are refused, each with its
    reason.

    Takes the Runs of `commands.take`, whose tags are (name, round, index of the update, …). A batch has these three of its first update.
    """

    pending: list[RunOp] = field(default_factory=list, name="held")
    running: dict[int, list[RunOp]] = field(default_factory=dict)
    """Index in the tag of a running op -> the Runs that it stands for."""

    @property
    def is_busy(self) -> bool:
        """Some updates are neither added nor refused, so that the round cannot close."""
        return bool(self.pending or self.running)

    def add(self, run: RunOp, member_count: int) -> list[Command]:
        """The ops to be run now. members: tasks that take part in the round."""
        update = run.refs["add"]
        if (
            member_count <= 2 * UPDATES_PER_BATCH
            or run.op != "accumulate"
            or not isinstance(update, Blob)
            or update.size > MAX_BATCHED_UPDATE_BYTES
        ):
            return [run]
        self.pending.append(run)
        return self._start_batch() if len(self.pending) >= UPDATES_PER_BATCH else []

    def flush(self) -> list[Command]:
        """The round is due to close: add the rest, once the running ops have ended."""
        return self._start_batch() if self.pending and not self.running else []

    def mark_finished(self, index: int) -> bool:
        """The op with this index has ended; returns whether it was the last one running."""
        return self.running.pop(index, None) is not None and not self.running

    def retry_individually(self, index: int) -> list[Command]:
        """The batch with this index has failed."""
        runs = self.running.pop(index, [])
        self.running |= {int(run.tag[2]): [run] for run in runs}
        return [*runs]

    def _start_batch(self) -> list[Command]:
        runs, self.pending = self.pending, []
        first = runs[0]
        self.running[int(first.tag[2])] = runs
        refs = {
            "sum": first.refs["sum"],
            "like": first.refs["like"],
            **{f"add{i}": run.refs["add"] for i, run in enumerate(runs)},
        }
        params = {
            "updates": len(runs),
            "without": first.numbers["without"],
            **{f"n{i}": run.numbers["n"] for i, run in enumerate(runs)},
        }
        return [RunOp("accumulate_all", refs, first.tag[:3], params, first.into)]


def accumulate_each(
    accumulate: Callable[..., tuple[Mapping[str, Any], Any]],
    total: Any,
    inputs: Mapping[str, Any],
    params: Mapping[str, Any],
) -> Any:
    """For a backend: `total` with the updates of a batch. accumulate: that op, as a function of inputs and numbers."""
    for i in range(int(params["updates"])):
        single_inputs = {"sum": total, "add": inputs[f"add{i}"], "like": inputs["like"]}
        total = accumulate(single_inputs, {"n": params[f"n{i}"], "without": params["without"]})[0]["sum"]
    return total


class ServerStrategy(Struct):
    """The step from a round's mean to the next weights, and its state: a server optimiser, or the job's `strategy`. A job's root holds it."""

    optimizer: OptimizerSettings | None = None
    """None: the job's `strategy`."""
    state: dict[str, Ref] = field(default_factory=dict)

    @classmethod
    def for_job(cls, job: JobFile, plan: OptimizerSettings) -> ServerStrategy | UnsetType:
        """UNSET if the mean is the next model."""
        if job.strategy is not UNSET:
            return cls()
        settings = {name: getattr(plan, name) for name in OptimizerSettings.__struct_fields__}
        return UNSET if plan.server_optimizer == "none" else cls(OptimizerSettings(**settings))

    def chain_after_mean(
        self, mean_op: RunOp, weights: Ref, round_number: int, slots: Sequence[int], examples: float
    ) -> list[RunOp]:
        """`mean` is the op that would give the next `weights` without a strategy. It gets the tag ("mean", number), and the step takes its tag.

        slots: of the nodes whose updates are in the mean, in their order.
        """
        individual_updates = (
            [(mean_op.refs[f"add{i}"], float(mean_op.numbers[f"n{i}"])) for i in range(int(mean_op.numbers["updates"]))]
            if _keeps_each_update(mean_op)
            else []
        )
        step = self.step_op(
            weights,
            handle := Handle(f"mean{round_number}"),
            mean_op.tag,
            round_number,
            len(slots),
            examples,
            individual_updates,
        )
        if len(individual_updates) == len(slots):
            step = replace(step, numbers={**step.numbers, **{f"slot{i}": slot for i, slot in enumerate(slots)}})
        return [
            replace(mean_op, tag=("mean", round_number), into={"weights": handle}),
            replace(step, into=mean_op.into),
        ]

    def step_op(
        self,
        weights: Ref,
        mean: Ref,
        tag: Tag,
        round_number: int,
        count: int,
        examples: float,
        individual_updates: Sequence[tuple[Ref, float]] = (),
    ) -> RunOp:
        """The op that makes the next weights of round `round_number` from those with which it began, and the mean of `count` nodes' updates.

        each: (model, examples) in slot order, with `aggregation: each`. Pass the op's outputs to `apply_step_outputs`.
        """
        refs = {"weights": weights, "mean": mean, **self.state}
        if (settings := self.optimizer) is not None:
            params: OpParams = {
                "kind": settings.server_optimizer,
                "lr": settings.server_lr,
                "beta1": settings.beta1,
                "beta2": settings.beta2,
                "eps": settings.eps,
            }
            return RunOp("server_opt", refs, tag, {**params, "round": round_number})
        params = {
            "round": round_number,
            "count": count,
            "examples": examples,
            "updates": len(individual_updates),
            **{f"n{i}": n for i, (_, n) in enumerate(individual_updates)},
        }
        return RunOp(
            "aggregate",
            refs | {f"add{i}": update_ref for i, (update_ref, _) in enumerate(individual_updates)},
            tag,
            params,
        )

    def apply_step_outputs(self, outputs: Mapping[str, Ref]) -> Ref:
        """Keep the new state, and return the next weights."""
        self.state.clear()
        self.state.update({name: ref for name, ref in outputs.items() if name != "weights"})
        return outputs["weights"]

    def for_small_replica(self) -> ServerStrategy:
        """For the replica of a compressed job, which holds no model. An optimiser's moments can start again at zero; a user's state cannot."""
        return self if self.optimizer is None else ServerStrategy(self.optimizer)


def _keeps_each_update(mean: RunOp) -> bool:
    return mean.op == "combine" and mean.numbers["rule"] == "each"


def accept_update_op(
    aggregation: Aggregation,
    update: tuple[Ref, float],
    reference_weights: Ref,
    total: Handle,
    tag: Tag,
    excluded_blocks: str = "",
) -> RunOp:
    """Check an update (weights, examples) and, if the rule adds updates up, add it to `total`."""
    update_ref, n = update
    if aggregation.is_streaming:
        return RunOp(
            "accumulate",
            {"sum": total, "add": update_ref, "like": reference_weights},
            tag,
            {"n": n, "without": excluded_blocks},
            {"sum": total},
        )
    return RunOp("vet", {"add": update_ref, "like": reference_weights}, tag, {"without": excluded_blocks})


def merge_updates_op(
    aggregation: Aggregation,
    updates: Sequence[tuple[Ref, float]],
    reference_weights: Ref,
    total: Handle | None,
    tag: Tag,
    into: Mapping[str, Handle] = {},
    excluded_blocks: str = "",
) -> RunOp:
    """The model of the round. updates: (weights, examples) in an order that does not depend on their arrival; total: their sum, if there is one."""
    if aggregation.is_streaming:
        return RunOp("mean", {} if total is None else {"sum": total}, tag, into=dict(into))
    params: dict[str, float | int | str] = {
        "rule": aggregation.rule,
        "byzantine": aggregation.byzantine or 0,
        "clip": aggregation.clip or 0.0,
        "without": excluded_blocks,
    }
    params |= {"updates": len(updates), **{f"n{i}": n for i, (_, n) in enumerate(updates)}}
    return RunOp(
        "combine",
        {"like": reference_weights, **{f"add{i}": update_ref for i, (update_ref, _) in enumerate(updates)}},
        tag,
        params,
        dict(into),
    )


def too_few_updates_note(aggregation: Aggregation, round_number: int) -> str:
    """Remark for a person about the last round with too few updates for the rule; '' without one (0)."""
    return (
        f"round {round_number} had too few updates for {aggregation.rule}, so their median was taken"
        if round_number
        else ""
    )
