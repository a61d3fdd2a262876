"""Runs a federated training job in one process, as fast as it can be computed (docs/how-to/simulate.md).

A simulated fleet takes the job up to its start, so the placement of its tasks (the server, the trainers and so on), the
checks of its data and the input scaling are the same as in the simulator. From there `DirectTasks` calls the tasks'
event handlers directly, without a network or modelled time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec import Struct

from fog_common.errors import ConfigError, JobFailed
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_common.runtime.delivery.consent_gate import RowPermissions
from fog_common.runtime.machine import Blob, Finish, OpFailed, Peer, Ref, RoundRecord, RunOp
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import ENDED_STATES, RUNNING
from fog_common.wire.control.personalised_models import MissingModelReason
from fog_common.wire.data.consent import SharingNode
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.jobs.result_checks import record_baseline_report
from fog_coordinator.registry.result_files import ResultFiles
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_warnings import record_warnings
from fog_learning.core.backend import Backend
from fog_learning.core.registry import method_of, personalised_model_policy
from fog_learning.job.sections import Budgets, JobFile, job_spec
from fog_sim.costs import OpenBackend, torch_backend
from fog_sim.direct_calls import DirectTasks
from fog_sim.links import PRESETS
from fog_sim.shape import NodeSpec, shape_for
from fog_sim.world import Simulation

DEFAULT_NODES: Final = 4
"""The number of data nodes for a job that does not specify one."""
START_TIMEOUT_S: Final = 600.0
"""The virtual seconds within which a job must start."""


class LocalRun(Struct, frozen=True):
    """The result of a local run, with its final metrics in `numbers`.

    Models are values of the backend. For torch, they are read-only mappings from names to tensors.
    """

    history: tuple[RoundRecord, ...]
    """The closed rounds. The times in these records are meaningless."""
    numbers: dict[str, float]
    weights: Any
    """The final shared model, or None if the job has none."""
    kept: dict[int, Any]
    """The models of earlier rounds that the job keeps, by round."""
    own: dict[int, Any]
    """The personalised model of each slot, including those that would stay on their nodes.

    Each is either a full model or only the layers that replace those of `weights`.
    """
    logs: Mapping[str, TaskLog]
    """What each task wrote to its local storage."""
    backend: Backend


def run_local(
    job: JobFile,
    nodes: int | Sequence[NodeSpec] | None = None,
    backend: OpenBackend = torch_backend,
    on_round: Callable[[int, int], None] = lambda closed, rounds: None,
) -> LocalRun:
    """Run a job to its end.

    The result matches the simulator's bit for bit, unless timing affects it there, as with deadlines, asynchronous
    rounds or choices based on measured speed.

    Args:
        nodes: The number of data nodes, or all nodes as for `Simulation`. With None, the job decides.
        backend: Opens the backend that runs the ops.
        on_round: Called with the number of closed rounds and the total number of rounds.

    Raises:
        ConfigError: The job cannot start, does not train, or has budgets (limits on time, bytes or energy).
        JobFailed: The job failed, or its tasks are deadlocked.
    """
    return run_on(fleet_for(job, nodes, backend), job, on_round)


def fleet_for(job: JobFile, nodes: int | Sequence[NodeSpec] | None, backend: OpenBackend) -> Simulation:
    """Create a simulated fleet for `run_on`. The arguments are those of `run_local`."""
    if nodes is None or isinstance(nodes, int):
        # Describe that many data nodes, and the further nodes that the job's topology needs.
        nodes = shape_for(job, nodes or job.nodes.count or DEFAULT_NODES)
    return Simulation(nodes, PRESETS["lan"], backend)


def run_on(world: Simulation, job: JobFile, on_round: Callable[[int, int], None]) -> LocalRun:
    """Run a job like `run_local`, on `world`, a newly created fleet. Its clock must not be advanced afterwards."""
    job_record = _start_job(world, job)
    job_and_backend = world.shared_backend(job_record.id)  # one for all simulated workers of the job
    peers = [assignment.peer() for assignment in job_record.assignments]
    data_peers = [peer for peer in peers if peer.slot >= 0]
    job_and_backend.backend.assign(
        {peer.task: peer.slot for peer in data_peers}, len(job_record.roster), job_record.inputs
    )
    row_permissions = RowPermissions(
        job.privacy.share_samples, {peer.slot: SharingNode(peer.node, peer.site) for peer in data_peers}
    )
    tasks = DirectTasks(
        job_and_backend.job,
        job_and_backend.backend,
        peers,
        job_record.root,
        row_permissions,
        lambda closed: on_round(closed, job_record.rounds),
    )
    finish = tasks.run()

    def value(ref: Ref, task: str = job_record.root) -> Any:
        return tasks.refs.value(task, tasks.refs.full_model_blob(task, ref))

    return LocalRun(
        history=tuple(record for _, record in sorted(tasks.closed_rounds.items())),
        numbers=dict(finish.numbers),
        weights=value(finish.refs["weights"]) if "weights" in finish.refs else None,
        kept={round_number: value(ref) for round_number, ref in tasks.machines[job_record.root].kept_models().items()},
        own={
            peer.slot: value(ref, peer.task)
            for peer in data_peers
            if (ref := _personalised_model(job, tasks, peer, job_record.root, finish)) is not None
        },
        logs=dict(tasks.logs),
        backend=job_and_backend.backend,
    )


def submit_result(world: Simulation, job: JobFile, run: LocalRun) -> None:
    """Give the result of `run_on` to the fleet's coordinator, which then answers as for any finished job."""
    coordinator = world.coordinator
    collection_policy = personalised_model_policy(job)

    def store_model(model: Any) -> StoredFile:
        return coordinator.files.put(bytes(run.backend.encode(model)))

    def personalised_blob(slot: int) -> Blob | MissingModelReason:
        if slot not in run.own:
            return "untrained"
        if collection_policy is not None and collection_policy.stays_on_node:
            return "stays"
        file = store_model(run.own[slot])
        return Blob(file.digest, file.size_bytes)

    entry = coordinator.core.job_table[job.name]
    for text, slots in getattr(run.backend, "warnings", {}).items():
        for slot in slots:
            record_warnings(entry.job, entry.job.roster[slot], [text])
    weights = None if run.weights is None else store_model(run.weights)
    personalised_slots = range(len(entry.job.roster)) if collection_policy is not None else ()
    files = ResultFiles(
        weights if method_of(job).gives_model else None,
        personalised={slot: personalised_blob(slot) for slot in personalised_slots},
    )
    kept_digests = {round_number: store_model(model).digest for round_number, model in run.kept.items()}
    coordinator.results[job.name] = bytes(coordinator.files.contents[weights.digest]) if weights else b""
    coordinator.kept_models[job.name] = {
        round_number: bytes(coordinator.files.contents[digest]) for round_number, digest in kept_digests.items()
    }
    record_baseline_report(entry, coordinator.results[job.name])
    # The "" after the digest is the failure reason, which is empty for a job that has succeeded.
    coordinator.core.on_result(
        world.kernel.now, job.name, run.numbers, weights.digest if weights else "", "", run.history, kept_digests, files
    )


def _start_job(world: Simulation, job: JobFile) -> Job:
    """Submit the job, and return the coordinator's record at the moment it starts, before any node learns of that."""
    method = method_of(job)
    if method.serves or method.registered:
        raise ConfigError(f"method {method.name} works on a model of the registry; a local run is for jobs that train")
    if job.budgets != Budgets():
        raise ConfigError(
            "budgets: a local run has no seconds, bytes or joules; "
            "leave the section out, or run the job in the simulator"
        )
    name = world.submit(job_spec(job))
    world.require_placed(name)
    job_record = world.coordinator.core.job_table[name].job
    world.kernel.run(
        world.kernel.now + START_TIMEOUT_S, lambda: job_record.state == RUNNING or job_record.state in ENDED_STATES
    )
    if job_record.state != RUNNING:
        raise ConfigError(f"{name}: {'; '.join(job_record.problems) or world.coordinator.ask(ReadJob(name)).line}")
    return job_record


def _personalised_model(job: JobFile, tasks: DirectTasks, peer: Peer, root: str, finish: Finish) -> Ref | None:
    """Return a task's personalised model, or None if the job collects none. An op may have to build it first."""
    if (collection_policy := personalised_model_policy(job)) is None:
        return None
    global_model = None
    if collection_policy.derived_from_shared and "weights" in finish.refs:
        global_model = tasks.refs.blob(root, finish.refs["weights"])
    model = tasks.machines[peer.task].personalised_model(global_model)
    if not isinstance(model, RunOp):
        return model
    outcome = tasks.compute(peer.task, model)
    if isinstance(outcome, OpFailed):
        raise JobFailed(f"{job.name}: the personalised model of {peer.task} cannot be built: {outcome.why}")
    # Ops call a personalised model "own".
    return outcome.refs.get("own") or outcome.refs.get("weights")
