"""Chooses and opens the backend of a worker on a real (not simulated) node.

The choice depends on the job file, on the node's configuration (WorkerSetup), and on the DesiredJob, in which the
coordinator says which tasks run here. A worker whose tasks need no torch starts with `PlainBackend`, which uses numpy.
If a task arrives later that its backend cannot run, the backend calls `on_unfit`. The worker then exits, and is
replaced by one that can.
"""

from __future__ import annotations

import gc
import logging
import os
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.shared import hardware_probes
from fog_agent.shared.frozen_base import unneeded_base_digest
from fog_agent.shared.pipe_frames import EXIT_NEEDS_FULL_WORKER, WorkerSetup
from fog_agent.shared.policy import roles_on
from fog_agent.worker.hosting import slots_of
from fog_common.disclosure import as_problem
from fog_common.errors import Refused
from fog_common.files.folder import FolderFileStore
from fog_common.files.project_archive import unpack
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.control.peers import model_groups_on
from fog_common.wire.files.modules import pinned_modules
from fog_common.wire.files.projects import STRATEGY_NOT_ALLOWED, ShippedProject, job_learner_files, job_strategy_files
from fog_common.wire.serving.deployment import UNKNOWN_CLASS, MeasuredMemory, ServingState, StoredFile
from fog_learning.core.backend import Backend, open_backend
from fog_learning.core.registry import method_of
from fog_learning.features.retraining import captured_rows_conflict
from fog_learning.job.base_weights import local_name, pinned_base_files
from fog_learning.job.pretrained import front_of, is_pretrained
from fog_learning.job.sections import JobFile
from fog_learning.job.trained_inputs import with_fit_of
from fog_learning.models import is_factory_allowed
from fog_learning.models.user_code import trust_module

log = logging.getLogger(__name__)

MAX_CAMERA_THREADS: Final = 8
"""More hardly speed up a single frame, and systemd limits the threads of the service."""


def open_initial_backend(setup: WorkerSetup, job: JobFile, desired: DesiredJob) -> Backend:
    """Open the backend for the tasks that are placed on this node now.

    Its preflight has not run yet.

    Raises:
        ConfigError: A library or a file that the backend needs is missing.
        Refused: The job ships code that this node's owner does not trust.
    """
    # A job may ship a module with a model's code for each model group, a set of nodes that train the same architecture.
    for group, module in pinned_modules(desired.spec).items():
        reason = setup.modules.refusal(module)
        if not reason:  # trust it even if no task here uses it yet, because one may come later
            trust_module(module, _path_of(setup, module.file))
        elif group in model_groups_on(desired.placement.tasks, setup.node):
            raise Refused(reason)
    gc.disable()  # imports create many objects and no garbage, so collecting would only waste time
    try:
        return _with_strategy(_choose_backend(setup, with_fit_of(job, desired.inputs), desired), setup, job, desired)
    finally:
        gc.freeze()  # later collections skip those objects too
        gc.enable()


def _choose_backend(setup: WorkerSetup, job: JobFile, desired: DesiredJob) -> Backend:
    """Open the backend that suits the kind of job."""
    local_slots, slot_count = slots_of(desired, setup.node)

    def opened(name: str, **options: Any) -> Backend:
        return open_backend(name, job, local_slots, slot_count, **options)

    if setup.backend == "standin" and not method_of(job).gives_exports:
        return opened("standin")
    # The weight files from which the model starts. Submitting the job has fixed ("pinned") each by its digest.
    base_weight_paths = {
        reference: str(_path_of(setup, file)) for reference, file in pinned_base_files(job.model).items()
    }
    # `paths` and `weights` locate data sets and weight files by name. `allow_models` is the installed code that a job
    # may name.
    options: dict[str, Any] = {
        "paths": setup.datasets,
        "weights": setup.weights | base_weight_paths,
        "allow_models": setup.allow_models,
    }
    if job.models:
        options["groups"] = model_groups_on(desired.placement.tasks, setup.node)
    if method_of(job).segments is not None:
        options["runs_root"] = method_of(job).root in roles_on(desired, setup.node)
    if is_pretrained(job.model):
        options["feature_cache"] = Path(setup.state_dir) / "features.sqlite"
    # A retraining job starts from a served model, its parent, and trains on requests that the node has captured.
    parent_weight_paths = {}
    if job.retrain and job.retrain.source:
        parent_weight_paths[job.retrain.model] = str(_path_of(setup, job.retrain.source))
    if job.retrain and not job.learns_machines:
        from fog_agent.worker.monitor.training_snapshot import training_snapshot_path
        from fog_learning.training.captured import CAPTURED_DATASET_NAME

        if local_slots and captured_rows_conflict(job) is None:
            # What is labelled `unknown` tests a version, but is no class to learn unless the data has it.
            adds_unknown = (
                desired.inputs is not None and not job.learner and UNKNOWN_CLASS not in desired.inputs.classes
            )
            snapshot_path = training_snapshot_path(setup, job.retrain.name, [UNKNOWN_CLASS] * adds_unknown)
            options["paths"] = setup.datasets | {CAPTURED_DATASET_NAME: str(snapshot_path)}
        if not job.learner:
            options["inherited"] = desired.inputs  # the description of the parent model's inputs and outputs
    if desired.torch_free:
        # Huge pages in the heap would make unused memory resident.
        os.environ.setdefault("NUMPY_MADVISE_HUGEPAGE", "0")
    if method_of(job).serves:
        threads = serving_threads(setup, job, hardware_probes.cores(), hardware_probes.cpu_quota())
        return opened("onnx", providers=setup.providers, memory_bytes=setup.memory_bytes, threads=threads)
    if method_of(job).gives_exports:  # the job converts a model to ONNX
        options |= _learner_options(setup, job, desired)
        # The line above has replaced `weights`, so add the model's own files again.
        options["weights"] |= base_weight_paths
        return opened("exports", **options)
    if job.learner is not UNSET:  # the job trains with a Learner, the user's own code
        roles = roles_on(desired, setup.node)
        options["on_unfit"] = _exit_as_unfit
        if not roles.isdisjoint(method_of(job).learner_roles(job)):
            options |= _learner_options(setup, job, desired)
        elif job.learner.shipped is not None or job.learner.weight_files:
            # No task here runs the Learner, so the node has not fetched its files.
            options |= {"allow_models": (), "on_unfit": _exit_for_learner_files}
        options["weights"] |= parent_weight_paths
        # The preflight includes a dry run of the Learner (`trial`), which also tries to export the model to ONNX.
        options |= {"try_export": True, "memory_bytes": setup.memory_bytes}
        needs_dry_run = desired.inputs is None  # the model's inputs are known once the job has begun
        return opened("learner", roles=roles, trial=needs_dry_run, **options)
    if job.learns_machines:
        place = setup.machine_place(setup.ledger_names.get(job.data.name, ""))
        machine_options: dict[str, Any] = {"paths": setup.datasets, "place": place, "withhold": setup.withhold}
        name = "baseline_refit" if job.retrain else "baseline"
        if job.retrain:
            from fog_agent.shared.lesson_store import LessonStore

            read_machines = partial(LessonStore(Path(setup.state_dir)).machines, job.retrain.name)
            machine_options["machines"] = read_machines if setup.alarms and "own_model" not in setup.withhold else list
            machine_options["parent"] = parent_weight_paths[job.retrain.model]
        if not is_pretrained(job.model):
            return opened(name, **machine_options)
        options |= _frozen_base_options(setup, job, desired)
        machine_options |= {key: options[key] for key in ("weights", "feature_cache", "base_host")}
        return opened(f"photo_{name}", **machine_options)
    if job.trains_with_numpy:
        if is_pretrained(job.model):
            options |= _frozen_base_options(setup, job, desired)
        return opened("sums" if job.fits_from_sums else "detector", **options)
    if desired.torch_free and front_of(job.model) is not None:
        return opened("onnx_front", paths=options["paths"], weights=options["weights"], on_unfit=_exit_as_unfit)
    if desired.torch_free and find_spec("numpy") is not None:
        from fog_learning.training.backends.numpy import PlainBackend

        numpy_backend = PlainBackend(job, local_slots, slot_count, on_unfit=_exit_as_unfit, **options)
        # `knows_model` is false if only torch can tell which tensors the model has.
        if numpy_backend.knows_model or find_spec("torch") is None:
            return numpy_backend
    if is_pretrained(job.model) and method_of(job).segments is not None and find_spec("torch"):
        from fog_learning.models.pretrained.lean_import import import_lean_transformers

        import_lean_transformers()
    return opened("torch", **options)


def serving_threads(setup: WorkerSetup, job: JobFile, cores: int, cpu_quota: float | None) -> int:
    """A camera's model leaves one core for the decoder and the rest.

    A node with `duty` is meant to be mostly idle, and one with `shares_machine` measures an op by its thread's CPU time.
    """
    sources = (setup.sources.get(name) for name in job.method.get("sources", ()))
    takes_photos = any(source and source.traits.gives == "photos" for source in sources)
    if job.resources.chosen_threads or not takes_photos or setup.shares_machine or setup.duty < 1:
        return job.resources.threads
    return max(1, min(int(min(cores, cpu_quota or cores)) - 1, MAX_CAMERA_THREADS))


def _frozen_base_options(setup: WorkerSetup, job: JobFile, desired: DesiredJob) -> dict[str, Any]:
    """Return the options of a backend whose model takes its features from a frozen base."""
    from fog_learning.training.backends.base_features import BaseHost

    def accelerate(*arguments: Any) -> Any:
        # These need onnxruntime, which a node without examples may lack.
        from fog_learning.serving.providers.process import ProviderLimits
        from fog_learning.serving.runtime.base_providers import accelerate_base

        return accelerate_base(setup.providers, ProviderLimits(job.resources.threads, setup.memory_bytes), *arguments)

    if unneeded_base_digest(desired, setup.node) is None:
        return {"base_host": BaseHost(accelerate)}
    return {"base_host": BaseHost(accelerate, _exit_for_base), "evaluates": False}


def _learner_options(setup: WorkerSetup, job: JobFile, desired: DesiredJob) -> dict[str, Any]:
    """Return the options `weights` and `project` for a backend that runs a Learner.

    Only an archive that the node trusts becomes the project folder. A path that the job names is never used.
    """
    learner_files = job_learner_files(desired.spec)
    base_weight_paths = {
        local_name(reference): str(_path_of(setup, file).absolute())
        for reference, file in learner_files.weight_files.items()
    }
    folder = None
    if (project := learner_files.shipped) is not None:
        folder = _unpack_project(setup, project, "project")
    elif (
        job.learner is not UNSET
        and job.learner.project
        and not is_factory_allowed(job.learner.reference, setup.allow_models)
    ):
        raise Refused(
            f"learner {job.learner.reference}: its project folder was not shipped, "
            "and a node does not import from paths that a job names; submit the job with `fogctl submit`"
        )
    return {"weights": setup.weights | base_weight_paths, "project": folder}


def _with_strategy(backend: Backend, setup: WorkerSetup, job: JobFile, desired: DesiredJob) -> Backend:
    """Wrap the backend so that it aggregates with the job's Strategy (the user's aggregation code), if it has one.

    The Strategy runs only on the node of the root. Only an archive that the node trusts becomes the Strategy's project
    folder. A path that the job names is never used.
    """
    if job.strategy is UNSET or setup.backend != "torch":
        return backend
    from fog_learning.training.backends.strategy import StrategyProcess, with_strategy

    _, slot_count = slots_of(desired, setup.node)
    if method_of(job).root not in roles_on(desired, setup.node):
        return with_strategy(backend, job, slot_count, None, on_unfit=_exit_for_strategy)
    project = job_strategy_files(desired.spec).shipped
    try:
        folder = None if project is None else _unpack_project(setup, project, "strategy")
    except Refused as error:
        raise Refused(f"{STRATEGY_NOT_ALLOWED}: {error}") from None
    strategy_process = StrategyProcess(job, folder, setup.allow_models)
    return with_strategy(backend, job, slot_count, strategy_process, dry_run=desired.inputs is None)


def _path_of(setup: WorkerSetup, file: StoredFile) -> Path:
    return FolderFileStore.in_state_dir(Path(setup.state_dir)).path(file.digest)


def _unpack_project(setup: WorkerSetup, project: ShippedProject, name: str) -> Path:
    """Unpack a project into the subfolder `name` of the job's folder. Raise Refused if the node does not trust it."""
    if reason := setup.modules.project_refusal(project):
        raise Refused(reason)
    folder = Path(setup.state_dir).absolute() / "jobs" / setup.job / name
    unpack(project, _path_of(setup, project.file), folder)
    return folder


def with_providers(state: WorkerState, backend: Backend, shares_process: bool = False) -> WorkerState:
    """Add the ONNX execution provider and the measured memory to each reported task that serves a loaded model.

    The process's peak memory describes a model version only if no other version was ever opened, and no other job
    `shares_process`. It is reported with `peak_rows`, the size of the largest batch so far.
    """
    if (providers := getattr(backend, "providers", None)) is None:
        return state

    opened_versions = getattr(backend, "opened_versions", [])
    peak_bytes = _peak_rss_bytes() if len(opened_versions) == 1 and not shares_process else 0
    memory = MeasuredMemory(opened_versions[0], peak_bytes, getattr(backend, "peak_rows", 0)) if peak_bytes else UNSET

    def with_provider(serving: ServingState) -> ServingState:
        if not serving.loaded_versions:
            return serving
        return replace(serving, provider=providers.state(serving.active_version), memory=memory)

    return state.with_serving(with_provider)


def _peak_rss_bytes() -> int:
    """Return the peak resident memory of this process, or 0 if /proc is not available.

    `getrusage` is not used because it would include the peak of the parent process.
    """
    try:
        _, _, after_key = Path("/proc/self/status").read_bytes().partition(b"VmHWM:")
        return int(after_key.split()[0]) * 1024  # it is in KiB
    except (OSError, IndexError):
        return 0


def _exit_for_learner_files(reason: str) -> None:
    _exit_as_unfit("it needs the Learner's files, so a new worker starts with them")


def _exit_for_base() -> None:
    _exit_as_unfit("it needs the pretrained base, so a new worker starts with it")


def _exit_for_strategy() -> None:
    _exit_as_unfit("it needs the job's strategy, so a new worker starts with it")


def _exit_as_unfit(reason: str) -> None:
    """Exit because this worker's backend cannot run a task that has moved here.

    Failing the op instead would end the whole job. If the next worker cannot run the task either, it refuses in its
    preflight check, and the coordinator moves the task to another node.
    """
    # The agent may report this line, so it uses `unsealed`, the form of the reason that may travel without
    # end-to-end encryption because it quotes no data.
    log.error("cannot run a task that moved here: %s", as_problem(reason).unsealed)
    os._exit(EXIT_NEEDS_FULL_WORKER)
