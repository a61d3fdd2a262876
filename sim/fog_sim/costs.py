"""FLOPs of ops, from which the simulator derives their durations. Ops themselves run for real."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.wire.data.inputs import Inputs
from fog_learning.core.backend import Backend, open_backend
from fog_learning.core.costs.demands import TRAIN, value_bytes
from fog_learning.core.method import Method
from fog_learning.core.op import Work
from fog_learning.core.registry import method_of, plan_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec, resolve_model
from fog_learning.models.groups import GROUP, job_of
from fog_learning.validation.job_reader import resolve_method

HOST_FLOPS: Final = 50e9
"""The machine that simulates counts as a cloud node when a Learner's seconds on it become FLOPs."""


class NodeTurn(Struct, frozen=True):
    """The work of one node with data in a round, as placement estimates it."""

    flops: float
    ops: float
    up_bytes: float
    down_bytes: float


class Costs(Struct, frozen=True):
    """FLOPs of one job's ops."""

    method: Method
    work: Work
    spec: ModelSpec | None = None
    """None: a job without tensors."""
    groups: dict[str, Work] = {}
    """Of the tasks that have another model than the job's."""
    steps_of: Callable[[int], int] | None = None
    """Slot -> its steps in a round, for a job with `train.local_epochs`."""
    measured: dict[str, float] = {}
    """Op -> its FLOPs, of the ops that a Learner runs; for `train` of one example."""
    rows: dict[int, int] = {}
    """Slot -> training examples of its Learner."""

    def turn(self, job: JobFile) -> NodeTurn:
        """By the method's demands; without them one batch, and the whole model each way."""
        work, method = self.work, self.method
        if self.measured:
            return NodeTurn(self.flops("train", {}), 1, 4 * work.parameters, 4 * work.parameters)
        if self.spec is None or method.demands is None:
            size = work.parameters * (8 if self.spec is None else value_bytes(job))
            return NodeTurn(TRAIN * work.batch, 1, size, size)
        cycle = method.demands(job, plan_of(job)[1], self.spec, work.slots, work.test_examples)[0].cycle
        own = [phase for phase in cycle if phase.role != method.root]
        down = sum(phase.bytes for phase in cycle if phase.role == method.root)
        return NodeTurn(sum(phase.flops for phase in own), sum(phase.ops for phase in own), sum(phase.bytes for phase in own), down)

    def flops(self, op: str, numbers: Mapping[str, float | int | str]) -> float:
        """FLOPs of one run of an op; 0.0 for an op that the method does not name, which fails before it computes."""
        if op in self.measured:
            return self.measured[op] * (self.rows.get(int(numbers.get("slot", -1)), fmean(self.rows.values())) if op == "train" else 1)
        if self.steps_of is not None and "steps" in numbers and "slot" in numbers:
            numbers = {**numbers, "steps": self.steps_of(int(numbers["slot"]))}
        work = self.groups.get(str(numbers.get(GROUP)), self.work)
        return next((row.flops(work, numbers) for row in self.method.ops if row.name == op), 0.0)


def model_costs(job: JobFile, spec: ModelSpec, test_examples: int, slots: int = 1) -> Costs:
    """Costs of a job with this model. slots: of the whole job."""
    method, plan = resolve_method(job)
    segments = method.segments.flops(job, plan, spec, slots) if method.segments is not None else ()
    work = Work(float(spec.flops), spec.parameters, job.train.batch_size, test_examples, slots, segments)
    others = {group: resolve_model(job_of(job, group).model, spec.input_shape, spec.classes) for group in job.models or ()}
    return Costs(method, work, spec, {group: replace(work, forward=float(each.flops), parameters=each.parameters) for group, each in others.items()})


def nominal_costs(job: JobFile, values: int) -> Costs:
    """Costs of a job without tensors. values: number of values of its model."""
    return Costs(method_of(job), Work(1e6, values, job.train.batch_size, 100))


OpenBackend = Callable[[JobFile, dict[str, int], int], tuple[Backend, Costs]]
"""(job, slots by task, slots of the whole job) -> the backend that all nodes of a simulated job share, and the costs of its ops."""


def torch_backend(
    job: JobFile,
    slots: dict[str, int],
    roster_size: int,
    allow_models: tuple[str, ...] = (),
    weights: Mapping[str, str] | None = None,
    inherited: Inputs | None = None,
    try_export: bool = False,
) -> tuple[Backend, Costs]:
    """The real ops and their costs.

    allow_models: modules and factories that `model.import` may name. weights: as an agent's `weights:`. inherited: those of `retrain.model`.
    try_export: as of LearnerBackend.
    """
    if method_of(job).serves:
        backend, costs = open_backend("onnx", job, slots, roster_size, simulated=True), nominal_costs(job, 0)
    elif method_of(job).gives_exports:
        backend, costs = open_backend("exports", job, slots, roster_size, allow_models=allow_models), nominal_costs(job, 0)
    elif job.learner is not UNSET:
        backend, costs = _learner_backend(job, slots, roster_size, allow_models, weights, try_export)
    else:
        backend, costs = _model_backend(job, slots, roster_size, allow_models=allow_models, weights=weights, inherited=inherited)
    if job.strategy is UNSET:
        return backend, costs
    from fog_learning.training.backends.strategy import StrategyProcess, with_strategy

    project = Path(job.strategy.project) if job.strategy.project else None
    return with_strategy(backend, job, roster_size, StrategyProcess(job, project, allow_models)), costs


def _model_backend(job: JobFile, slots: dict[str, int], roster_size: int, **options: Any) -> tuple[Backend, Costs]:
    from fog_sim.exact_consensus import ExactBackend

    backend = ExactBackend(job, slots, roster_size, device="cpu", threads=1, evaluates=True, **options)
    costs = model_costs(job, backend.models.spec, backend.rows.test_count() if method_of(job).reads_data else 0, roster_size)
    if job.train.local_epochs is not UNSET:
        costs = replace(costs, steps_of=lambda slot: job.train.steps_for(len(backend.rows.train(slot)), 0))
    return backend, costs


def _learner_backend(
    job: JobFile, slots: dict[str, int], roster_size: int, allow_models: tuple[str, ...], weights: Mapping[str, str] | None, try_export: bool
) -> tuple[Backend, Costs]:
    """The job's Learner, whose costs are the times of its trial on this machine. Arguments as of `torch_backend`."""
    from fog_learning.training.backends.learner import LearnerBackend

    folder = job.learner.project if job.learner is not UNSET else ""
    project = Path(folder) if folder and isinstance(folder, str) else None
    slots = slots or {f"slot-{slot}": slot for slot in range(roster_size)}
    backend = LearnerBackend(job, slots, roster_size, weights=weights, allow_models=allow_models, project=project, try_export=try_export)
    if backend.preflight() or backend.examples is None:
        return backend, nominal_costs(job, 0)
    rows, flops = backend.examples.rows or {0: 1}, {op: seconds * HOST_FLOPS for op, seconds in backend.seconds.items()}
    trial_rows = next((rows[slot] for slot in sorted(rows) if rows[slot]), 1)
    flops["train"] = flops.get("train", 0.0) / trial_rows  # a trial that misses a strategy's extras has no time
    return backend, replace(nominal_costs(job, backend.shared.size_bytes // 4), measured=flops, rows=rows)


def standin_backend(job: JobFile, slots: dict[str, int], roster_size: int, **options: Any) -> tuple[Backend, Costs]:
    """Ops on exact integers instead of tensors, for fault schedules. options: of StandinBackend."""
    if method_of(job).serves:
        return open_backend("standin_sessions", job, slots, roster_size), nominal_costs(job, 0)
    from fog_sim.standins.integers import StandinBackend

    backend = StandinBackend(job, slots, roster_size, **options)
    return backend, nominal_costs(job, backend.size)
