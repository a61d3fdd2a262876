"""The backend with which a live worker begins: the plain one if its tasks need no torch."""

from __future__ import annotations

import gc
import logging
import os
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import UNFIT, WorkerSetup
from fog_agent.shared.policy import roles_on
from fog_agent.worker.hosting import slots_of
from fog_common.disclosure import as_problem
from fog_common.errors import Refused
from fog_common.files.folder import FileFolder
from fog_common.files.project_archive import unpack
from fog_common.wire.control.messages import DesiredJob, TaskState, WorkerState
from fog_common.wire.control.peers import groups_on
from fog_common.wire.files.modules import pinned_modules
from fog_common.wire.files.projects import STRATEGY_BARRED, ShippedProject, job_learner_files, job_strategy_files
from fog_common.wire.serving.deployment import MeasuredMemory
from fog_learning.core.backend import Backend, open_backend
from fog_learning.core.registry import method_of
from fog_learning.features.retraining import captured_conflict
from fog_learning.job.base_weights import local_name, pinned_base
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile
from fog_learning.models import is_allowed
from fog_learning.models.user_code import admit_module

log = logging.getLogger(__name__)


def first_backend(setup: WorkerSetup, job: JobFile, desired: DesiredJob) -> Backend:
    """Before its preflight. ConfigError without a library or a file that it needs. Refused: shipped code that may not run here."""
    for group, module in pinned_modules(desired.spec).items():
        if not (why := setup.modules.refusal(module)):  # a task with this model may come later
            admit_module(module, FileFolder.under(Path(setup.state_dir)).path(module.file.digest))
        elif group in groups_on(desired.placement.tasks, setup.node):
            raise Refused(why)
    gc.disable()  # imports make many objects, and all of them stay
    try:
        return _with_strategy(_chosen(setup, job, desired), setup, job, desired)
    finally:
        gc.freeze()
        gc.enable()


def _chosen(setup: WorkerSetup, job: JobFile, desired: DesiredJob) -> Backend:
    slots = slots_of(desired, setup.node)
    files = FileFolder.under(Path(setup.state_dir))
    bases = {reference: str(files.path(file.digest)) for reference, file in pinned_base(job.model).items()}
    options: dict[str, Any] = {"paths": setup.datasets, "weights": setup.weights | bases, "allow_models": setup.allow_models}
    if job.models and setup.backend == "torch":
        options["groups"] = groups_on(desired.placement.tasks, setup.node)
    if is_pretrained(job.model) and setup.backend == "torch":
        options["feature_cache"] = Path(setup.state_dir) / "features.sqlite"
    parent = {job.retrain.model: str(files.path(job.retrain.source.digest))} if job.retrain and job.retrain.source else {}
    if job.retrain and setup.backend == "torch":
        from fog_agent.worker.monitor.training_snapshot import frozen_copy
        from fog_learning.training.captured import CAPTURED

        if slots[0] and captured_conflict(job) is None:
            options["paths"] = setup.datasets | {CAPTURED: str(frozen_copy(setup, job.retrain.name))}
        options |= {} if job.learner else {"inherited": desired.inputs}
    if desired.light:
        os.environ.setdefault("NUMPY_MADVISE_HUGEPAGE", "0")  # huge pages in the heap make memory resident that nothing uses
    if method_of(job).serves:
        return open_backend(
            "onnx" if setup.backend == "torch" else "standin_sessions", job, *slots, providers=setup.providers, memory_bytes=setup.memory_bytes
        )
    if method_of(job).gives_exports:
        options |= _learner_options(setup, job, desired)
        return open_backend("exports", job, *slots, **options | {"weights": options["weights"] | bases})
    if job.learner is not UNSET and setup.backend == "torch":
        roles, options["on_unfit"] = roles_on(desired, setup.node), _end
        if not roles.isdisjoint(method_of(job).learner_roles(job)):
            options |= _learner_options(setup, job, desired)
        elif job.learner.shipped is not None or job.learner.weight_files:
            options |= {"allow_models": (), "on_unfit": lambda why: _end("it needs the Learner's files, so a new worker starts with them")}
        options["weights"] |= parent
        options |= {"try_export": True, "memory_bytes": setup.memory_bytes}
        return open_backend("learner", job, *slots, roles=roles, trial=desired.inputs is None, **options)
    if desired.light and setup.backend == "torch" and find_spec("numpy") is not None:
        from fog_learning.training.backends.numpy import PlainBackend

        plain = PlainBackend(job, *slots, on_unfit=_end, **options)
        if plain.knows_model or find_spec("torch") is None:
            return plain
    return open_backend(setup.backend, job, *slots, **options)


def _learner_options(setup: WorkerSetup, job: JobFile, desired: DesiredJob) -> dict[str, Any]:
    """The options `weights` and `project` of a backend that runs a Learner. Only a trusted archive becomes the project, never a path in the job."""
    files, pinned = FileFolder.under(Path(setup.state_dir)), job_learner_files(desired.spec)
    bases = {local_name(reference): str(files.path(file.digest).absolute()) for reference, file in pinned.weight_files.items()}
    folder = None
    if (project := pinned.shipped) is not None:
        folder = _unpacked(setup, project, "project")
    elif job.learner is not UNSET and job.learner.project and not is_allowed(job.learner.reference, setup.allow_models):
        raise Refused(
            f"learner {job.learner.reference}: its project folder was not shipped, and a node does not import from paths that a job names; "
            "submit the job with `fogctl submit`"
        )
    return {"weights": setup.weights | bases, "project": folder}


def _with_strategy(backend: Backend, setup: WorkerSetup, job: JobFile, desired: DesiredJob) -> Backend:
    """Give the root's ops the job's own Strategy. Only a trusted archive becomes its project, never a path in the job."""
    if job.strategy is UNSET or setup.backend != "torch":
        return backend
    from fog_learning.training.backends.strategy import StrategyProcess, with_strategy

    slots = slots_of(desired, setup.node)[1]
    if method_of(job).root not in roles_on(desired, setup.node):
        return with_strategy(backend, job, slots, None, on_unfit=lambda: _end("it needs the job's strategy, so a new worker starts with it"))
    project = job_strategy_files(desired.spec).shipped
    try:
        folder = None if project is None else _unpacked(setup, project, "strategy")
    except Refused as error:
        raise Refused(f"{STRATEGY_BARRED}: {error}") from None
    return with_strategy(backend, job, slots, StrategyProcess(job, folder, setup.allow_models), trial=desired.inputs is None)


def _unpacked(setup: WorkerSetup, project: ShippedProject, name: str) -> Path:
    """Unpack a project into the job's folder of that name. Refused unless the node trusts it."""
    if why := setup.modules.project_refusal(project):
        raise Refused(why)
    folder = Path(setup.state_dir).absolute() / "jobs" / setup.job / name
    unpack(project, FileFolder.under(Path(setup.state_dir)).path(project.file.digest), folder)
    return folder


def with_providers(state: WorkerState, backend: Backend) -> WorkerState:
    """The worker's report, with the execution providers and the measured memory of each task that has loaded a model."""
    if (providers := getattr(backend, "providers", None)) is None:
        return state

    opened = getattr(backend, "opened", [])
    memory = MeasuredMemory(opened[0], peak, getattr(backend, "most_rows", 0)) if len(opened) == 1 and (peak := _peak_bytes()) else UNSET

    def told(task: TaskState) -> TaskState:
        if task.serving is None or not task.serving.loaded:
            return task
        return replace(task, serving=replace(task.serving, provider=providers.state(task.serving.answering), memory=memory))

    return replace(state, tasks=tuple(map(told, state.tasks)))


def _peak_bytes() -> int:
    """Of this process; 0 without /proc. `getrusage` would count that of the parent, too."""
    try:
        return int(Path("/proc/self/status").read_bytes().partition(b"VmHWM:")[2].split()[0]) * 1024
    except (OSError, IndexError):
        return 0


def _end(why: str) -> None:
    """End the worker, since a failed op would end the job. The next one refuses in its preflight, and the coordinator moves the task on."""
    log.error("cannot run a task that moved here: %s", as_problem(why).unsealed)  # the agent may report this line
    os._exit(UNFIT)
