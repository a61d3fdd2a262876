"""A training job in one process, as fast as its ops compute: no hosts, frames, links or costs (docs/how-to/simulate.md).

A simulated fleet takes the job up to its beginning, so that placement, preflight and the inputs' scale are the simulator's. Then `DirectTasks` runs it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec import Struct

from fog_common.errors import ConfigError, JobFailed
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_common.runtime.delivery.consent_gate import MayMove
from fog_common.runtime.machine import Blob, Failed, Finish, Peer, Ref, RoundRecord, Run
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import ENDED, RUNNING
from fog_common.wire.control.personalised_models import OwnLack
from fog_common.wire.data.consent import Sharer
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.registry.result_files import ResultFiles
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_warnings import record_warnings
from fog_learning.core.backend import Backend
from fog_learning.core.registry import method_of, own_terms
from fog_learning.job.sections import Budgets, JobFile, job_spec
from fog_sim.costs import OpenBackend, torch_backend
from fog_sim.direct_calls import DirectTasks
from fog_sim.links import PRESETS
from fog_sim.shape import NodePlace, shape_for
from fog_sim.world import Simulation

NODES: Final = 4
"""Nodes with data of a job that does not say how many."""
BEGIN_S: Final = 600.0
"""Virtual seconds in which a job must begin."""


class LocalRun(Struct, frozen=True):
    """The result of a finished job. Models are values of the backend: for torch, name -> tensor, read-only."""

    history: tuple[RoundRecord, ...]
    """Its times mean nothing."""
    numbers: dict[str, float]
    weights: Any
    """None if the job's result has none."""
    kept: dict[int, Any]
    """Round -> its model, of those that go with the result."""
    own: dict[int, Any]
    """Slot -> its own model, whole or the blocks that replace those of `weights`; also one that would stay on its node."""
    logs: Mapping[str, TaskLog]
    """By task."""
    backend: Backend


def run_local(
    job: JobFile,
    nodes: int | Sequence[NodePlace] | None = None,
    backend: OpenBackend = torch_backend,
    on_round: Callable[[int, int], None] = lambda closed, rounds: None,
) -> LocalRun:
    """Run the job to its end. nodes: with data, or all as in Simulation; None: as the job says. on_round: gets (closed rounds, all rounds).

    The bits are those of the simulator, unless times decide them there: deadlines, asynchronous rounds, choices by measured speeds.
    ConfigError for a job that cannot begin, does not train, or has budgets. JobFailed if it fails, or if its tasks wait for each other.
    """
    return run_on(fleet_for(job, nodes, backend), job, on_round)


def fleet_for(job: JobFile, nodes: int | Sequence[NodePlace] | None, backend: OpenBackend) -> Simulation:
    """A fleet for `run_on`; arguments as of `run_local`."""
    places = shape_for(job, nodes or job.nodes.count or NODES) if nodes is None or isinstance(nodes, int) else nodes
    return Simulation(places, PRESETS["lan"], backend)


def run_on(world: Simulation, job: JobFile, on_round: Callable[[int, int], None]) -> LocalRun:
    """As `run_local`, for a new fleet, whose clock must not go on afterwards."""
    placed = _begun(world, job)
    shared, peers = world.shared(placed.id), [seat.peer() for seat in placed.seats]
    owners = [peer for peer in peers if peer.slot >= 0]
    shared.backend.assign({peer.task: peer.slot for peer in owners}, len(placed.roster), placed.inputs)
    may_move = MayMove(job.privacy.share_samples, {peer.slot: Sharer(peer.node, peer.site) for peer in owners})
    tasks = DirectTasks(shared.job, shared.backend, peers, placed.root, may_move, lambda closed: on_round(closed, placed.rounds))
    finish = tasks.run()

    def value(ref: Ref, task: str = placed.root) -> Any:
        return tasks.refs.value(task, tasks.refs.whole(task, ref))

    return LocalRun(
        history=tuple(record for _, record in sorted(tasks.closed.items())),
        numbers=dict(finish.numbers),
        weights=value(finish.refs["weights"]) if "weights" in finish.refs else None,
        kept={number: value(ref) for number, ref in tasks.machines[placed.root].kept().items()},
        own={peer.slot: value(ref, peer.task) for peer in owners if (ref := _own_model(job, tasks, peer, placed.root, finish)) is not None},
        logs=dict(tasks.logs),
        backend=shared.backend,
    )


def hand_in(world: Simulation, job: JobFile, run: LocalRun) -> None:
    """Give the result of `run_on` to the fleet's coordinator, which then answers as for any finished job."""
    coordinator, terms = world.coordinator, own_terms(job)
    assert coordinator.core is not None

    def stored(model: Any) -> StoredFile:
        return coordinator.files.put(bytes(run.backend.encode(model)))

    def own(slot: int) -> Blob | OwnLack:
        if slot not in run.own or (terms is not None and terms.stays):
            return "stays" if slot in run.own else "untrained"
        file = stored(run.own[slot])
        return Blob(file.digest, file.size_bytes)

    placed = coordinator.core.book[job.name].job
    for text, slots in getattr(run.backend, "warnings", {}).items():
        for slot in slots:
            record_warnings(placed, placed.roster[slot], [text])
    weights = None if run.weights is None else stored(run.weights)
    owners = range(len(placed.roster)) if terms is not None else ()
    files = ResultFiles(weights if method_of(job).gives_model else None, own={slot: own(slot) for slot in owners})
    kept = {number: stored(model).digest for number, model in run.kept.items()}
    coordinator.results[job.name] = bytes(coordinator.files.contents[weights.digest]) if weights else b""
    coordinator.kept[job.name] = {number: bytes(coordinator.files.contents[digest]) for number, digest in kept.items()}
    coordinator.core.on_result(world.kernel.now, job.name, run.numbers, weights.digest if weights else "", "", run.history, kept, files)


def _begun(world: Simulation, job: JobFile) -> Job:
    """The job as the coordinator has it when it begins; no node has heard of that yet."""
    method = method_of(job)
    if method.serves or method.registered:
        raise ConfigError(f"method {method.name} works on a model of the registry; a local run is for jobs that train")
    if job.budgets != Budgets():
        raise ConfigError("budgets: a local run has no seconds, bytes or joules; leave the section out, or run the job in the simulator")
    name = world.submit(job_spec(job))
    assert world.coordinator.core is not None
    placed = world.coordinator.core.book[name].job
    world.kernel.run(world.kernel.now + BEGIN_S, lambda: placed.state == RUNNING or placed.state in ENDED)
    if placed.state != RUNNING:
        raise ConfigError(f"{name}: {'; '.join(placed.problems) or world.coordinator.ask(ReadJob(name)).line}")
    return placed


def _own_model(job: JobFile, tasks: DirectTasks, peer: Peer, root: str, finish: Finish) -> Ref | None:
    if (terms := own_terms(job)) is None:
        return None
    shared = tasks.refs.blob(root, finish.refs["weights"]) if terms.derived and "weights" in finish.refs else None
    model = tasks.machines[peer.task].own_model(shared)
    if not isinstance(model, Run):
        return model
    if isinstance(end := tasks.compute(peer.task, model), Failed):
        raise JobFailed(f"{job.name}: the personalised model of {peer.task} cannot be built: {end.why}")
    return end.refs.get("own") or end.refs.get("weights")
