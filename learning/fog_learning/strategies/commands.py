"""Builds the commands with which a server turns a round's updates into the next model.

The server runs `accept_update_op` for each update, `merge_updates_op` for their mean, and then the step of
`ServerStrategy` if the job has one. This module does no I/O. Its commands name the following ops, where a question mark
marks an optional value:

- `accumulate` takes sum?, add, like and the params n and without. It gives sum and the metric n.
- `vet` only checks an update. It takes add, like and the param without.
- `mean` takes sum. It gives weights and the metrics n and bytes.
- `combine` takes like, add0, add1 … and the params rule, byzantine, clip, updates, n0 … and without. It gives weights
  and the metrics bytes and median, which is 1 if the rule had too few updates and their median was taken instead.
- `accumulate_all` adds a batch of updates to sum. They are numbered as for `combine`.
- `server_opt` takes weights, mean, m?, v? and the params kind, lr, beta1, beta2, eps and round. It gives weights, m and
  v?.
- `aggregate` takes weights, mean, state?, add0? … and the params round, count, examples, updates and n0 …. It gives
  weights and state?.

`add` is an update, and `n` its number of examples. `like` is the model that the aggregating server sent out, which the
update must match. `without` lists, with commas, the blocks (top-level submodules) of the model that the updates lack.
`m` and `v` are the optimiser's moments, and `byzantine` is the number of hostile updates to tolerate.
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
"""The number of updates in a full batch. Rounds with at most twice as many participants are not batched."""
MAX_BATCHED_UPDATE_BYTES: Final = 256 * 1024
"""The size of the largest update that waits for a batch."""


class UpdateBatches(Struct):
    """Adds the small updates of a large round in batches, because starting an op costs more than adding one of them.

    A batch is added completely or not at all. If it fails, its updates are added one by one, so that only the bad ones
    are refused, each with its own reason.

    It takes the ops of `accept_update_op`, whose tags must be (name, round, index of the update, …). A batch's tag is
    those three items of its first update's tag.
    """

    pending: list[RunOp] = field(default_factory=list, name="held")  # `name` is the key in checkpoints
    """The single-update ops that wait for the next batch."""
    running: dict[int, list[RunOp]] = field(default_factory=dict)
    """Maps the index in the tag of each running op to the single-update ops that it stands for."""

    @property
    def is_busy(self) -> bool:
        """Whether some updates are neither added nor refused yet, so that the round cannot close."""
        return bool(self.pending or self.running)

    def add(self, run: RunOp, member_count: int) -> list[Command]:
        """Take the op of one update, and return the ops to run now. `member_count` trainers take part in the round."""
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
        """Start the last batch of a round that is due to close, provided that the running ops have ended."""
        return self._start_batch() if self.pending and not self.running else []

    def mark_finished(self, index: int) -> bool:
        """Record that the op with this index has ended, and return whether it was the last one running."""
        return self.running.pop(index, None) is not None and not self.running

    def retry_individually(self, index: int) -> list[Command]:
        """Return the single-update ops of the failed batch with this index."""
        runs = self.running.pop(index, [])
        self.running |= {_update_index(run): [run] for run in runs}
        return [*runs]

    def _start_batch(self) -> list[Command]:
        runs, self.pending = self.pending, []
        first = runs[0]
        self.running[_update_index(first)] = runs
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


def _update_index(run: RunOp) -> int:
    """Return the index of the update from the op's tag, which is (name, round, index, …)."""
    return int(run.tag[2])


def accumulate_each(
    accumulate: Callable[..., tuple[Mapping[str, Any], Any]],
    total: Any,
    inputs: Mapping[str, Any],
    params: Mapping[str, Any],
) -> Any:
    """Add each update of a batch to `total`, using a backend's `accumulate` op as a function of inputs and params."""
    for i in range(int(params["updates"])):
        single_inputs = {"sum": total, "add": inputs[f"add{i}"], "like": inputs["like"]}
        outputs, _ = accumulate(single_inputs, {"n": params[f"n{i}"], "without": params["without"]})
        total = outputs["sum"]
    return total


class ServerStrategy(Struct):
    """The step from a round's mean to the next weights, with its state. Only the server of the global model has one.

    The step is either a built-in server optimiser or the user's `strategy`.
    """

    optimizer: OptimizerSettings | None = None
    """The settings of the server optimiser, or None if the job's `strategy` makes the step."""
    state: dict[str, Ref] = field(default_factory=dict)
    """The previous step's outputs other than the weights: `m` and `v`, or a user's `state`."""

    @classmethod
    def for_job(cls, job: JobFile, plan: OptimizerSettings) -> ServerStrategy | UnsetType:
        """Return the job's server step, or UNSET if the mean is the next model."""
        if job.has_strategy:
            return cls()
        settings = {name: getattr(plan, name) for name in OptimizerSettings.__struct_fields__}
        return UNSET if plan.server_optimizer == "none" else cls(OptimizerSettings(**settings))

    def chain_after_mean(
        self, mean_op: RunOp, weights: Ref, round_number: int, slots: Sequence[int], examples: float
    ) -> list[RunOp]:
        """Return two ops: `mean_op`, retagged as ("mean", round_number), and the step, which takes over its tag.

        Args:
            mean_op: The op that would give the next weights if there were no server step.
            weights: The weights with which the round began.
            slots: The numbers (slots) of the nodes whose updates are in the mean, in the order of the updates.
        """
        individual_updates = []
        # The rule `each` gives the plain mean, but also keeps the single updates.
        if mean_op.op == "combine" and mean_op.numbers["rule"] == "each":
            update_count = int(mean_op.numbers["updates"])
            individual_updates = [
                (mean_op.refs[f"add{i}"], float(mean_op.numbers[f"n{i}"])) for i in range(update_count)
            ]
        mean_handle = Handle(f"mean{round_number}")
        step = self.step_op(weights, mean_handle, mean_op.tag, round_number, len(slots), examples, individual_updates)
        if len(individual_updates) == len(slots):
            step = replace(step, numbers={**step.numbers, **{f"slot{i}": slot for i, slot in enumerate(slots)}})
        return [
            replace(mean_op, tag=("mean", round_number), into={"weights": mean_handle}),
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
        """Return the op that makes the next weights. Pass its outputs to `apply_step_outputs`.

        Args:
            weights: The weights with which the round began.
            mean: The mean of the updates of `count` nodes.
            individual_updates: With `aggregation: each`, every (model, examples) in slot order.
        """
        refs = {"weights": weights, "mean": mean, **self.state}
        if (settings := self.optimizer) is not None:
            params: OpParams = {
                "kind": settings.server_optimizer,
                "lr": settings.server_lr,
                "beta1": settings.beta1,
                "beta2": settings.beta2,
                "eps": settings.eps,
                "round": round_number,
            }
            return RunOp("server_opt", refs, tag, params)
        params = {
            "round": round_number,
            "count": count,
            "examples": examples,
            "updates": len(individual_updates),
            **{f"n{i}": n for i, (_, n) in enumerate(individual_updates)},
        }
        update_refs = {f"add{i}": update_ref for i, (update_ref, _) in enumerate(individual_updates)}
        return RunOp("aggregate", refs | update_refs, tag, params)

    def apply_step_outputs(self, outputs: Mapping[str, Ref]) -> Ref:
        """Keep the new state, and return the next weights."""
        self.state.clear()
        self.state.update({name: ref for name, ref in outputs.items() if name != "weights"})
        return outputs["weights"]

    def for_small_replica(self) -> ServerStrategy:
        """Return what the checkpoint's copy on another node (its replica) keeps in a job that compresses its traffic.

        That replica holds no model-sized values if it can avoid them. An optimiser's moments are dropped, because they
        can start again from zero. A user's state cannot, so it stays.
        """
        return self if self.optimizer is None else ServerStrategy(self.optimizer)


def accept_update_op(
    aggregation: Aggregation,
    update: tuple[Ref, float],
    reference_weights: Ref,
    total: Handle,
    tag: Tag,
    excluded_blocks: str = "",
) -> RunOp:
    """Return the op that checks an update (weights, examples), and adds it to `total` if the rule keeps a sum.

    The other rules need all updates at once, when the round closes.
    """
    update_ref, n = update
    if aggregation.sums_updates_on_arrival:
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
    excluded_blocks: str = "",
) -> RunOp:
    """Return the op that makes the round's model from its updates.

    Args:
        updates: Each (weights, examples), in an order that does not depend on their arrival.
        total: Their running sum, if the aggregation rule keeps one.
    """
    if aggregation.sums_updates_on_arrival:
        return RunOp("mean", {} if total is None else {"sum": total}, tag)
    params: OpParams = {
        "rule": aggregation.rule,
        "byzantine": aggregation.byzantine or 0,
        "clip": aggregation.clip or 0.0,
        "without": excluded_blocks,
        "updates": len(updates),
        **{f"n{i}": n for i, (_, n) in enumerate(updates)},
    }
    update_refs = {f"add{i}": update_ref for i, (update_ref, _) in enumerate(updates)}
    return RunOp("combine", {"like": reference_weights, **update_refs}, tag, params)


def too_few_updates_note(aggregation: Aggregation, round_number: int) -> str:
    """Return a remark that this round had too few updates for the rule, or an empty string if `round_number` is 0."""
    if not round_number:
        return ""
    return f"round {round_number} had too few updates for {aggregation.rule}, so their median was taken"
