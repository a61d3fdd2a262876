"""Estimates the FLOPs of ops, from which the simulator derives their durations, and opens the backends that run them.

The ops really compute their values. Only their time is modelled.

A job trains either a model that its file describes, whose FLOPs can be calculated, or a Learner, which is timed in a
dry run.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.wire.data.inputs import Inputs
from fog_coordinator.planning.planner import BlockReports, model_spec_of
from fog_learning.core.backend import Backend, open_backend
from fog_learning.core.costs.demands import ELEMENTWISE_FLOPS_PER_PARAMETER, TRAINING_STEP_COST, value_bytes
from fog_learning.core.costs.sums import sums_steps
from fog_learning.core.method import Method
from fog_learning.core.op import BATCH_SHARE_PARAM, Arguments, Workload
from fog_learning.core.registry import method_of, plan_of
from fog_learning.job.batch_rows import batch_rows
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec, resolve_model
from fog_learning.models.groups import MODEL_GROUP_PARAM, job_for_group
from fog_learning.validation.job_reader import resolve_method

HOST_FLOPS: Final = 50e9
"""The assumed speed of this machine, that of a cloud node. It converts a Learner's measured seconds into FLOPs."""
_FLOAT32_BYTES: Final = 4
_INT64_BYTES: Final = 8


class NodeRoundCost(Struct, frozen=True):
    """The work and traffic of one node with data in one round, as the coordinator estimates them to place tasks."""

    flops: float
    ops: float
    """The number of ops, each of which has a fixed overhead."""
    up_bytes: float
    down_bytes: float


class OpCosts(Struct, frozen=True):
    """The cost model of one job's ops."""

    method: Method
    workload: Workload
    """The sizes that the FLOPs depend on, such as the parameter count and the FLOPs of one batch."""
    spec: ModelSpec | None = None
    """The model, or None for a job without tensors."""
    group_workloads: dict[str, Workload] = {}
    """The workload of each group of tasks that uses a different model from the job's main one."""
    steps_of: Callable[[int], int] | None = None
    """Returns a slot's steps per round. It is set only for a job with `train.local_epochs`."""
    measured_flops: dict[str, float] = {}
    """The measured FLOPs of each op that a Learner runs. The value for `train` is per example."""
    rows: dict[int, int] = {}
    """The number of training examples of each slot's Learner."""
    follows_shares: bool = False
    """Whether the Learner trains on smaller batches if it is told to."""

    def with_measured_blocks(self, job: JobFile, blocks: BlockReports) -> OpCosts:
        """Return the costs of a custom module's parts, which are known once the preflight has measured its blocks."""
        if not blocks or self.spec is None or self.method.segments is None or self.method.segments.costs is None:
            return self
        return model_costs(job, model_spec_of(job, blocks), self.workload.test_examples, self.workload.slots)

    def node_round_cost(self, job: JobFile) -> NodeRoundCost:
        """Estimate a data node's round from the method's resource requirements (`demands`).

        A method that declares none is assumed to train one batch, and to send the full model in each direction.
        """
        workload, method = self.workload, self.method
        if self.measured_flops:
            model_bytes = _FLOAT32_BYTES * workload.parameters
            return NodeRoundCost(self.flops("train", {}), 1, model_bytes, model_bytes)
        if self.spec is None or method.demands is None:
            # A job without tensors computes on integers. `workload.batch` is the FLOPs of one batch's forward pass.
            size = workload.parameters * (_INT64_BYTES if self.spec is None else value_bytes(job))
            return NodeRoundCost(TRAINING_STEP_COST * workload.batch, 1, size, size)
        _, settings = plan_of(job)
        placement_options = method.demands(job, settings, self.spec, workload.slots, workload.test_examples)
        # The cycle is one round as a list of phases, each the work of one role. The root role is the server.
        cycle = placement_options[0].cycle
        node_phases = [phase for phase in cycle if phase.role != method.root]
        down_bytes = sum(phase.bytes for phase in cycle if phase.role == method.root)
        return NodeRoundCost(
            sum(phase.flops for phase in node_phases),
            sum(phase.ops for phase in node_phases),
            sum(phase.bytes for phase in node_phases),
            down_bytes,
        )

    def flops(self, op: str, params: Arguments) -> float:
        """Return the FLOPs of one run of an op. An op that the method lacks costs nothing, since it fails at once."""
        share = float(params.get(BATCH_SHARE_PARAM, 1.0))
        if op in self.measured_flops:
            if op != "train":
                return self.measured_flops[op]
            examples = self.rows.get(int(params.get("slot", -1)), fmean(self.rows.values()))
            # A Learner's layers are unknown, so it counts as a dense network.
            dense = replace(self.workload, forward=2.0, parameters=1)
            return self.measured_flops[op] * examples * _step_fraction(dense, share if self.follows_shares else 1.0)
        if self.steps_of is not None and "steps" in params and "slot" in params:
            params = {**params, "steps": self.steps_of(int(params["slot"]))}
        workload = self.group_workloads.get(str(params.get(MODEL_GROUP_PARAM)), self.workload)
        flops = next((op_spec.flops(workload, params) for op_spec in self.method.ops if op_spec.name == op), 0.0)
        return flops if share == 1 else flops * _step_fraction(workload, share)


def _step_fraction(workload: Workload, share: float) -> float:
    """Return the time of a step on a share of the batch, relative to a full step. The optimiser's work stays."""
    fixed = ELEMENTWISE_FLOPS_PER_PARAMETER * workload.parameters / TRAINING_STEP_COST
    return (fixed + workload.forward * batch_rows(workload.batch_size, share)) / (fixed + workload.batch)


def model_costs(job: JobFile, spec: ModelSpec, test_examples: int, slots: int = 1) -> OpCosts:
    """Return the op costs of a job with this model."""
    method, settings = resolve_method(job)
    # If the method splits the model between nodes, these are the forward FLOPs of each part.
    segments = method.segments.flops(job, settings, spec, slots) if method.segments is not None else ()
    workload = Workload(float(spec.flops), spec.parameters, job.train.batch_size, test_examples, slots, segments)
    group_specs = {
        group: resolve_model(job_for_group(job, group).model, spec.input_shape, spec.classes)
        for group in job.models or ()
    }
    group_workloads = {
        group: replace(workload, forward=float(group_spec.flops), parameters=group_spec.parameters)
        for group, group_spec in group_specs.items()
    }
    return OpCosts(method, workload, spec, group_workloads)


def nominal_costs(job: JobFile, values: int) -> OpCosts:
    """Return placeholder op costs for a job whose file describes no model. `values` is the number of parameters."""
    return OpCosts(
        method_of(job), Workload(forward=1e6, parameters=values, batch_size=job.train.batch_size, test_examples=100)
    )


OpenBackend = Callable[[JobFile, dict[str, int], int], tuple[Backend, OpCosts]]
"""Opens the backend that all nodes of a simulated job share, and returns it with the costs of its ops.

Its arguments are the job, the slot of each task, and the number of slots in the whole job.
"""


def torch_backend(
    job: JobFile,
    slots: dict[str, int],
    roster_size: int,
    allow_models: tuple[str, ...] = (),
    weights: Mapping[str, str] | None = None,
    inherited: Inputs | None = None,
    try_export: bool = False,
    paths: Mapping[str, str] | None = None,
) -> tuple[Backend, OpCosts]:
    """Open the backend with the job's real ops, and return it with their costs.

    Args:
        slots: The slot of each data task.
        allow_models: The modules and factories that `model.import` may name.
        weights: Weight files by name, like an agent's `weights:` section.
        inherited: The input shape, scaling and classes of the model that the job retrains (`retrain.model`).
        try_export: Whether a Learner's preflight, its check before the job starts, also tries the export to ONNX.
        paths: The data sets of a built-in model by name, like an agent's `datasets:` section.
    """
    open_named = partial(open_backend, job=job, slots=slots, roster_size=roster_size)
    if method_of(job).serves:  # the job answers inference requests
        backend, costs = open_named("onnx", simulated=True), nominal_costs(job, 0)
    elif method_of(job).gives_exports:  # the job converts a model to ONNX
        backend, costs = open_named("exports", allow_models=allow_models), nominal_costs(job, 0)
    elif job.learner is not UNSET:
        backend, costs = _learner_backend(job, slots, roster_size, allow_models, weights, try_export)
    elif job.learns_machines:
        if job.model.get("source"):
            backend = open_named("photo_baseline", paths=paths, weights=weights)
        else:
            backend = open_named("baseline", paths=paths)
        costs = replace(model_costs(job, resolve_model(job.model, None, 1), 0, roster_size), steps_of=lambda slot: 1)
    elif job.fits_from_sums:
        backend = open_named("sums", evaluates=True, weights=weights, inherited=inherited, paths=paths)
        costs = _numpy_costs(job, backend, roster_size)
    elif job.finds_objects:
        backend = open_named("detector", evaluates=True, weights=weights, paths=paths)
        costs = _numpy_costs(job, backend, roster_size)
    else:
        backend, costs = _model_backend(
            job, slots, roster_size, allow_models=allow_models, weights=weights, inherited=inherited, paths=paths
        )
    if job.strategy is UNSET:
        return backend, costs
    from fog_learning.training.backends.strategy import StrategyProcess, with_strategy

    project = Path(job.strategy.project) if job.strategy.project else None
    return with_strategy(backend, job, roster_size, StrategyProcess(job, project, allow_models)), costs


def _model_backend(
    job: JobFile, slots: dict[str, int], roster_size: int, **backend_options: Any
) -> tuple[Backend, OpCosts]:
    from fog_sim.exact_consensus import ExactBackend

    # A torch backend that can also measure exactly how far the nodes' models are from their mean.
    backend = ExactBackend(job, slots, roster_size, device="cpu", threads=1, evaluates=True, **backend_options)
    costs = model_costs(
        job, backend.models.spec, backend.rows.test_count() if method_of(job).reads_data else 0, roster_size
    )
    if job.train.local_epochs is not UNSET:
        # The 0 is a fixed number of steps, which `local_epochs` overrides.
        costs = replace(costs, steps_of=lambda slot: job.train.steps_for(backend.count_rows(slot), 0))
    return backend, costs


def _numpy_costs(job: JobFile, backend: Any, roster_size: int) -> OpCosts:
    """Return the costs of a model from sums or of a detector, whose steps follow from a slot's number of rows."""

    def steps_of(slot: int) -> int:
        rows = backend.count_rows(slot)
        return sums_steps(job, backend.spec, rows) if job.fits_from_sums else job.train.steps_for(rows, 1)

    return replace(model_costs(job, backend.spec, backend.rows.test_count(), roster_size), steps_of=steps_of)


def _learner_backend(
    job: JobFile,
    slots: dict[str, int],
    roster_size: int,
    allow_models: tuple[str, ...],
    weights: Mapping[str, str] | None,
    try_export: bool,
) -> tuple[Backend, OpCosts]:
    """Open the job's Learner, and derive the op costs from the times of its dry run on this machine."""
    from fog_learning.training.backends.learner import LearnerBackend

    folder = job.learner.project if job.learner is not UNSET else ""
    project = Path(folder) if folder and isinstance(folder, str) else None
    slots = slots or {f"slot-{slot}": slot for slot in range(roster_size)}
    backend = LearnerBackend(
        job, slots, roster_size, weights=weights, allow_models=allow_models, project=project, try_export=try_export
    )
    if backend.preflight() or backend.examples is None:  # the preflight returns the problems that it found
        return backend, nominal_costs(job, 0)
    rows = backend.examples.rows or {0: 1}
    flops = {op: seconds * HOST_FLOPS for op, seconds in backend.dry_run_seconds.items()}
    dry_run_rows = next((rows[slot] for slot in sorted(rows) if rows[slot]), 1)
    # `train` was not timed if it needs extra inputs from the job's aggregation strategy, which a dry run lacks.
    flops["train"] = flops.get("train", 0.0) / dry_run_rows
    costs = nominal_costs(job, backend.shared.size_bytes // _FLOAT32_BYTES)
    follows_shares = min(backend.min_batch_shares.values(), default=1.0) < 1
    return backend, replace(costs, measured_flops=flops, rows=rows, follows_shares=follows_shares)
