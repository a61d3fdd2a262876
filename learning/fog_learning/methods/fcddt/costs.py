"""Estimates the traffic, the time and the memory of `fcddt`. One cycle is one training step.

Only the bytes of tensors are counted. In the formulas, B_i is the batch size of node i, l_m the number of values per row
at the first cut, and |w_local| the number of parameters below it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from math import ceil, prod
from typing import Any

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import RoundRecord
from fog_learning.core.costs.demands import (
    BACKWARD_PASS_COST,
    ELEMENTWISE_FLOPS_PER_PARAMETER,
    TRAINING_STEP_COST,
    Phase,
    Requirements,
    evaluation_phases,
    value_bytes,
)
from fog_learning.core.costs.segments import (
    BlockSums,
    flops_per_weight,
    loading_bytes,
    onnx_front_memory_bytes,
    root_extra_bytes,
    state_copies,
)
from fog_learning.core.costs.traffic import Traffic, TrafficEstimate, row_bytes, target_bytes
from fog_learning.core.method import AUTO
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile
from fog_learning.methods.fcddt.plan import Plan, cut_points
from fog_learning.models import ModelSpec


def traffic_per_step(
    spec: ModelSpec, plan: Plan, batches: Sequence[float], value_bytes: int = 4, regression: bool = False
) -> Traffic:
    """Return the bytes that one step sends. `batches` holds each node's B_i, and `value_bytes` is the dtype's size."""
    sums = BlockSums(spec)
    *cuts, end = cut_points(plan, spec.block_names)
    plan = plan.with_sole_front(plan.allows_sole_front(len(batches), sums.blocks[cuts[0] - 1].is_tied))
    first_bytes, *stage_bytes, tail_bytes = (row_bytes(sums.width(cut), plan.wire, value_bytes) for cut in (*cuts, end))
    label_bytes = 0 if plan.u_shaped else target_bytes(spec.classes, value_bytes if regression else 0)
    # The labels and the tail's inputs pass the trunk, and so travel twice if there are stages.
    hops = 2 if stage_bytes else 1
    inner_bytes = sum(stage_bytes) + hops * tail_bytes * plan.u_shaped
    trains_front = not plan.is_front_frozen
    front_bytes = trains_front * value_bytes * (sums.trained(0, cuts[0]) + sums.trained(end, None)) / plan.sync_every
    return Traffic(
        up=sum(batches) * (first_bytes + inner_bytes + hops * label_bytes) + len(batches) * front_bytes,
        down=sum(batches) * (trains_front * first_bytes + inner_bytes),
        broadcast=front_bytes,
    )


def paper_values_per_step(spec: ModelSpec, trunk_start: int, batches: Sequence[float]) -> float:
    """Return the values sent per step by the paper's formula, sum_i (B_i l_m + |w_local|)."""
    blocks = spec.facts()
    cut_values = prod(blocks[trunk_start - 1].output_shape)
    front_parameters = sum(block.parameters for block in blocks[:trunk_start])
    return sum(batches) * cut_values + len(batches) * front_parameters


def traffic(
    job: JobFile, plan: Plan, spec: ModelSpec, records: Sequence[RoundRecord], stored_value_bytes: int | None
) -> TrafficEstimate | None:
    """Estimate the traffic of the recorded rounds.

    The result has both the bytes that this implementation should send and those of the paper's formula. It is None with
    an evaluation by the fronts, because the history does not say how many rows they send for it. `stored_value_bytes`, the
    size of a raw input value, is unused because no inputs are sent.
    """
    if job.evaluation.where == "federated" or (plan.is_chain and job.evaluation.where == "central"):
        return None
    trunk_start, *_ = cut_points(plan, spec.block_names)
    bytes_per_value = value_bytes(job)
    steps = plan.round_steps
    formula_bytes = 0.0
    paper_bytes = 0.0
    # Most rounds are alike, so each kind is computed once. A record's `updates` is the number of fronts that took part.
    for (updates, examples), round_count in Counter((record.updates, record.examples) for record in records).items():
        front_count = max(1, updates)
        batches = [examples / steps / front_count] * front_count
        step_traffic = traffic_per_step(spec, plan, batches, bytes_per_value, job.regression)
        # If a round samples its fronts, they get the weights one by one, not by broadcast.
        extra_copy_bytes = 0.0 if job.participation is None else (front_count - 1) * step_traffic.broadcast
        formula_bytes += round_count * steps * (step_traffic.total + extra_copy_bytes)
        paper_bytes += round_count * steps * bytes_per_value * paper_values_per_step(spec, trunk_start, batches)
    return TrafficEstimate(steps * len(records), formula_bytes, paper_bytes)


def requirements(job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> tuple[Requirements, ...]:
    """Return the requirements of the cuts that the job names or, with `auto`, of every single cut."""
    costs = CutCosts(job, plan, spec, slots, test_examples)
    if plan.cut == AUTO:
        return tuple(map(costs.requirements, costs.first_cuts))
    cuts = cut_points(plan, spec.block_names)[:-1]
    return (costs.requirements(cuts if plan.is_chain else cuts[0]),)


class CutCosts:
    """The `ChainCosts` of a job with `slots` nodes with data. Raises ConfigError if `auto` has no cut to choose."""

    def __init__(self, job: JobFile, plan: Plan, spec: ModelSpec, slots: int, test_examples: int) -> None:
        self.job, self.plan, self.sums, self.slots = job, plan, BlockSums(spec), slots
        self.sample_size = job.sample_size(slots)
        self.fronts, self.batch, self.value_bytes = self.sample_size or slots, job.train.batch_size, value_bytes(job)
        self.evaluations = evaluation_phases(job, spec, "trunk", test_examples)
        self.test_examples = test_examples
        self.root_bytes, self.loading_bytes = root_extra_bytes(job, spec), loading_bytes(job, spec)
        self.worker_bytes = self.sums.worker_bytes(job)
        self.label_bytes = 0 if plan.u_shaped else target_bytes(spec.classes, self.value_bytes * job.regression)
        self.is_users_module = bool(spec.factory) and not is_pretrained(job.model)
        self.defers = not spec.factory
        """Whether a part computes its weights' gradient for the last micro-batch after it has answered."""
        blocks = self.sums.blocks
        self.end = len(blocks) - (plan.tail if plan.u_shaped else 0)
        self.flops_per_weight = flops_per_weight(blocks)
        self.mixes = any(block.mixing for block in blocks)
        self.cuts = [
            cut
            for cut, block in enumerate(blocks[: max(0, self.end - 1)], 1)
            if block.output_shape and (plan.wire == "float32" or not block.has_mask)
        ]
        self.first_cuts = list(filter(self._suits_fronts, self.cuts))
        may_round = (
            "wire" not in job.method and self.value_bytes == 4 and not (plan.u_shaped and blocks[self.end - 1].has_mask)
        )
        has_cut = any(not blocks[cut - 1].has_mask for cut in self.first_cuts)
        self.thin_link_settings: dict[str, Any] = {"wire": "int8"} if may_round and has_cut else {}
        if plan.cut == AUTO and not self.first_cuts:
            raise ConfigError(
                f"method.cut: model {spec.name} has {len(blocks)} blocks ({', '.join(spec.block_names)}); there is no "
                "place to cut it exactly. Name a cut to learn the reason"
            )

    def _suits_fronts(self, cut: int) -> bool:
        plan, job, blocks = self.plan, self.job, self.sums.blocks
        if blocks[cut - 1].is_tied and (plan.is_front_frozen or plan.takes_local_steps):
            return False
        may_have_several = self.fronts > 1 or (job.data.local and not job.stated_data_node_count)
        if plan.is_front_frozen:
            return True
        is_inexact = self.mixes and may_have_several and any(block.mixing for block in blocks[:cut])
        return self.sums.trained(0, cut) > 0 and (bool(job.method.get("inexact_batchnorm") or not is_inexact))

    def flops(self, first: int, end: int) -> float:
        passes = 1.0 if self.plan.is_front_frozen and not first else TRAINING_STEP_COST
        return passes * self.fronts * self.batch * self.sums.flops(first, end)

    def cut_bytes(self, cut: int) -> float:
        return self.fronts * self.batch * row_bytes(self.sums.width(cut), self.plan.wire, self.value_bytes)

    def memory_bytes(self, part: int, parts_behind: int, first: int, end: int) -> int:
        plan = self._plan_with((first or end,) * (part + parts_behind))
        own_cuts = [cut for cut in (first, end) if 0 < cut < self.end]
        return self._memory_bytes(plan, part, self._micro_batches(plan, own_cuts), first, end)

    def _plan_with(self, cut: int | tuple[int, ...]) -> Plan:
        plan = replace(self.plan, cut=cut)
        is_tied = isinstance(cut, tuple) and self.sums.blocks[cut[0] - 1].is_tied
        return plan.with_sole_front(plan.allows_sole_front(self.slots, is_tied))

    def _micro_batches(self, plan: Plan, cuts: Sequence[int]) -> int:
        width = max(map(self.sums.width, cuts))
        return 1 if self.mixes else plan.micro_batch_count(self.batch, self.fronts, width, self.flops_per_weight)

    def _memory_bytes(self, plan: Plan, part: int, count: int, first: int, end: int) -> int:
        job, sums = self.job, self.sums
        if job.resources.memory_mb is not None:
            return job.resources.memory_mb * 1_000_000
        rows = ceil(self.batch / count) * (self.fronts if part else 1)
        held = min(count, plan.window(part))
        if not part:
            if onnx_bytes := onnx_front_memory_bytes(job, sums.width(end)):
                return onnx_bytes
            # A front has the received weights, an aligned copy, their gradients, and those again as a message. It also
            # has its optimiser's state, or the buffers of the last step's messages.
            copies = 2 if plan.is_front_frozen else 4 + (state_copies(job) if plan.takes_local_steps else 2)
            held *= not plan.is_front_frozen
            values = sums.values(0, end, copies, rows, held) + sums.values(self.end, None, copies, rows, 1)
        else:
            # The others have their state and the gradients. A checkpoint is a copy only while there is memory for it.
            copies = state_copies(job) + 2 if plan.is_chain else 2 * state_copies(job) + 1
            values = sums.values(first, end, copies, rows, held)
        if part == 1:  # it also has the state of the fronts, and a loan and its gradient for each stage
            values += (copies + 1) * (sums.trained(0, first) + sums.trained(self.end, None))
            values += 2 * sums.lent(end, self.end)
        root_bytes = self.root_bytes if part == 1 and not plan.is_chain else 0
        return max(self.loading_bytes, self.worker_bytes + int(self.value_bytes * values) + root_bytes)

    def requirements(self, cut: int | tuple[int, ...]) -> Requirements:
        plan, sums = self._plan_with(cut), self.sums
        cuts = cut if isinstance(cut, tuple) else (cut,)
        spans = dict(zip(("front", "trunk", *plan.stage_tasks), pairwise((0, *cuts, self.end)), strict=True))
        count = self._micro_batches(plan, cuts)
        later_spans = list(spans.items())[1:]
        deferred = {name: self.defers * self.flops(*span) / TRAINING_STEP_COST / count for name, span in later_spans}
        passes = [replace(phase, parts=count, ops=phase.ops * count) for phase in self._passes(plan, spans, deferred)]
        loans = [
            Phase(sender, 0.0, 0.0, receiver, float(self.value_bytes * sums.lent(*spans[stage])))
            for stage in plan.stage_tasks
            for sender, receiver in ((stage, "trunk"), ("trunk", stage))
            if sums.lent(*spans[stage])
        ]
        syncs = self._syncs(plan, sums.trained(0, cuts[0]) + sums.trained(self.end, None))
        updates = [
            Phase(name, deferred[name] + ELEMENTWISE_FLOPS_PER_PARAMETER * sums.trained(*span))
            for name, span in later_spans
        ]
        # An update runs beside the fronts' next forward pass, and begins while they finish the step before. If they are
        # averaged in every step, the last update of a round comes before its checkpoint, and overlaps nothing.
        last_updates = updates[:1] if plan.sync_every == 1 and not plan.is_front_frozen else []
        beside = [replace(update, often=1.0 - len(last_updates) / plan.round_steps) for update in updates]
        head_start = [replace(passes[-2], flops=0.0, ops=0.0), passes[-1]] if plan.takes_local_steps else syncs[-1:]
        runs_ahead = plan.is_front_frozen and count == 1 and not plan.stage_tasks
        if runs_ahead:
            passes[-1], beside = replace(passes[-1], flops=passes[-1].flops + updates[0].flops, ops=2), []
        names = [sums.blocks[cut - 1].name for cut in cuts]
        # A user's module is divided into blocks by the names that its job gives, so a number might mean another cut.
        entries: Sequence[int | str] = names if self.is_users_module else cuts
        return Requirements(
            title=f"cut after {' and '.join(names)}",
            settings={"cut": list(entries) if plan.is_chain else entries[0]},
            blocks=cuts[0],
            cycle=(*passes, *loans, *syncs),
            cycles=plan.round_steps,
            overlaps=runs_ahead,
            chosen=self.sample_size,
            waits_for=1.0 - plan.straggler_rate,
            beside=tuple(beside),
            head_start=tuple(head_start),
            round=(
                *last_updates,
                *(self._chain_evaluation(spans) if plan.is_chain else self.evaluations),
                *(Phase(name, flops=0.0, ops=0.0, saves=1) for name in (*plan.stage_tasks[-1:], "trunk")),
            ),
            memory={
                name: self._memory_bytes(plan, part, count, *span) for part, (name, span) in enumerate(spans.items())
            },
        )

    def _passes(self, plan: Plan, spans: dict[str, tuple[int, int]], deferred: dict[str, float]) -> Iterator[Phase]:
        """Yield the phases of the forward and the backward pass, with the ops of one micro-batch."""
        names, rows = list(spans), self.fronts * self.batch
        flops = {
            name: float(self.sums.flops(*span) * (rows if span[0] else self.batch)) for name, span in spans.items()
        }
        sizes = {name: self.cut_bytes(first) for name, (first, _) in spans.items()}
        sizes["trunk"] /= self.fronts
        for part, (name, after) in enumerate(pairwise(names)):
            size = sizes[after] + (0 if part else self.batch * self.label_bytes)
            yield Phase(name, flops[name], to=after, bytes=size, window=plan.window(part))
        if plan.u_shaped:  # the trunk passes on what a last stage and the tails send each other
            size, last = self.cut_bytes(self.end), names[-1]
            relays = [Phase(last, flops[last], to="trunk", bytes=size)] if last != "trunk" else []
            yield from relays
            yield Phase("trunk", 0.0 if relays else flops[last], float(not relays), "front", size / self.fronts)
            tail_flops = TRAINING_STEP_COST * self.sums.flops(self.end, None) * self.batch
            yield Phase("front", tail_flops, to="trunk", bytes=size / self.fronts)
            yield from (Phase("trunk", 0.0, 0.0, last, size) for _ in relays)
        for before, name in reversed(list(pairwise(names))):
            passes = TRAINING_STEP_COST if name == names[-1] and not plan.u_shaped else BACKWARD_PASS_COST
            receiver = "" if before == "front" and plan.is_front_frozen else before
            yield Phase(name, passes * flops[name] - deferred[name], to=receiver, bytes=sizes[name] * bool(receiver))
        if not plan.is_front_frozen:
            yield Phase("front", BACKWARD_PASS_COST * flops["front"])

    def _syncs(self, plan: Plan, parameters: int) -> list[Phase]:
        """Return the phases in which the fronts' weights are updated."""
        if plan.is_front_frozen:
            return []
        flops, size = ELEMENTWISE_FLOPS_PER_PARAMETER * parameters, float(parameters * self.value_bytes)
        often = 1.0 / plan.sync_every
        copies = 1 if plan.sync_every == self.plan.sync_every else state_copies(self.job)  # of a sole front
        return [
            *([Phase("front", flops, 0.0)] if plan.takes_local_steps else []),
            Phase("front", 0.0, 0.0, "trunk", copies * size, often=often),
            Phase("trunk", flops * self.fronts, 1.0, "front", size, cast=self.sample_size is None, often=often),
        ]

    def _chain_evaluation(self, spans: dict[str, tuple[int, int]]) -> Iterator[Phase]:
        """One front takes the test set through the parts, one after another and without a codec."""
        for whole in self.evaluations:
            for (name, (first, end)), after in zip(spans.items(), (*list(spans)[1:], ""), strict=True):
                size = self.test_examples * self.sums.width(end) * self.value_bytes / (1 if first else self.fronts)
                flops = float(self.test_examples * self.sums.flops(first, end))
                yield replace(whole, role=name, flops=flops, to=after, bytes=size)
