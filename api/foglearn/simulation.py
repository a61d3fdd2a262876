"""Runs a job on a simulated fleet in virtual time, for `foglearn.simulate` and `fogctl sim`.

The protocols, the transfers, the coordinator and the training are real. Only machines and network links are modelled.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Final, Literal, TextIO

from msgspec import UNSET, Meta, Struct

from fog_common import config
from fog_common.errors import ConfigError, FogError, Refused, TimedOut
from fog_common.wire.api.jobs import JobResult, JobStatus
from fog_common.wire.api.requests import FetchResult, ReadJob
from fog_common.wire.api.states import ENDED_STATES
from fog_learning.core.backend import Backend
from fog_learning.core.registry import METHODS
from fog_learning.data import dataset_search_paths
from fog_learning.job.base_weights import with_local_weights
from fog_learning.job.sections import MAX_NODES, JobFile
from fog_learning.models import is_factory_allowed
from fog_learning.models.groups import check_groups_match_fleet, model_sections
from fog_learning.models.user_code import NOT_SUBMITTED_MESSAGE
from fog_learning.training.process.terminal import breakpoints_allowed
from fog_learning.validation.job_reader import job_from
from fog_sim import costs
from fog_sim.faults import load_schedule
from fog_sim.links import fleet
from fog_sim.local import DEFAULT_NODES, fleet_for, run_on, submit_result
from fog_sim.shape import load_shape, shape_for
from fog_sim.world import Simulation
from foglearn.history import Progress, ProgressReporter, Record, round_records
from foglearn.job_completion import complete_from_this_machine
from foglearn.job_polling import full_status, require_finished
from foglearn.jobfile import JobSource, checked_spec, refuse_registry_models, without_labels
from foglearn.long_work import Log
from foglearn.pretrained import with_pretrained_base
from foglearn.result import Result
from foglearn.settings import load_settings
from foglearn.submission import print_note

CHUNK_BYTES: Final = {"chunk": 256 * 1024, "message": 1 << 31}
"""The size of the chunks in which a transfer is simulated, by `level`. With "message", nothing is split."""


class SimSetting(Struct, frozen=True):
    """All inputs of a simulation, which `simulate` explains.

    `spec` is the validated job. If `nodes` is None, the job decides their number. `topology` and `faults` are file
    paths, and are empty if unused.
    """

    spec: dict[str, Any]
    nodes: Annotated[int, Meta(ge=1, le=MAX_NODES)] | None
    topology: str
    links: str
    level: Literal["chunk", "message"] = "chunk"
    faults: str = ""
    seed: int = 0
    limit_s: Annotated[float, Meta(gt=0)] = 86_400.0
    allow_models: tuple[str, ...] = ()
    local: bool = False
    datasets: dict[str, str] = {}
    """The paths of data sets by name, which are found before those in $FOGLEARN_DATA."""


@dataclass(frozen=True)
class Run:
    """A simulated job that has finished.

    Attributes:
        status: The job's last status. Its times, bytes and joules are simulated.
        history: One record per round, as in `Job.history`. With `local=True` they have no times, bytes or joules.
        metrics: The last value of each metric.
    """

    status: JobStatus = field(repr=False)
    history: list[Record] = field(repr=False)
    metrics: dict[str, float]
    _results: dict[str, Result] = field(repr=False)

    def result(self, round: int | Literal["best"] | None = None) -> Result:
        """Return the trained model with its metrics.

        Args:
            round: "best" or the number of an earlier round, if the job kept its model; by default the last one.

        Raises:
            Refused: The job has not kept that round.
        """
        result = self._results.get("" if round is None else str(round))
        if result is None:
            raise Refused(
                f"{self.status.job} has not kept the model of round {round}; "
                "set evaluation.keep_best or evaluation.keep_every"
            )
        return result


def simulate(
    job: JobSource,
    nodes: int | None = None,
    *,
    name: str | None = None,
    changes: Mapping[str, Any] | None = None,
    links: str | os.PathLike[str] = "wifi",
    topology: str | os.PathLike[str] = "",
    faults: str | os.PathLike[str] = "",
    level: Literal["chunk", "message"] = "chunk",
    seed: int = 0,
    local: bool = False,
    limit_s: float = 86_400.0,
    allow_models: Sequence[str] = (),
    progress: Progress = False,
) -> Run:
    """Run a job on modelled machines and links, as `fogctl sim` does. It needs no broker.

    Args:
        job: A job file, or the same keys as a dict. A Learner's project folder is run on this machine.
        nodes: The number of nodes with data, in addition to one cloud node; by default as many as the job names,
            otherwise 4.
        name: Overrides the job's name.
        changes: Values that replace the job's, by dotted key: `{"train.lr": 0.05}`.
        links: A preset (lan, wifi, lte, lte-cell, fog, sites, mobile), or a YAML file of link and hardware models.
        topology: In place of `nodes`, a file of all nodes with their tiers and local networks.
        faults: A file with a fault schedule.
        level: "chunk" splits messages as a live fleet does; "message" is faster for large models on many nodes.
        seed: The seed for the differences between nodes, jitter and packet loss. The job has its own seed.
        local: Only train, without simulating links, times, bytes and energy. This is faster, and learns the same unless
            timing matters, as with deadlines or asynchronous rounds.
        limit_s: Give up after this many simulated seconds.
        allow_models: Installed modules of your own that the job may run.
        progress: As for `Job.wait`. With `local=True` the rounds are reported at the end.

    Returns:
        The finished run.

    Raises:
        ConfigError: The job or an argument is wrong, or the preflight refuses the job.
        Refused: The job names a module that is not allowed.
        JobFailed: The job failed.
        TimedOut: It has not ended after `limit_s`.
    """
    METHODS.allow(load_settings(os.environ.get("FOGLEARN_CONFIG")).methods)
    if local and (faults or links != "wifi" or level != "chunk"):
        raise ConfigError("local=True has no links or faults; leave it out, or leave out links, level and faults")
    options = {
        "nodes": nodes,
        "level": level,
        "seed": seed,
        "limit_s": limit_s,
        "allow_models": allow_models,
        "local": local,
        "links": os.path.expanduser(links),
        "topology": os.path.expanduser(topology),
        "faults": os.path.expanduser(faults),
    }
    spec = checked_spec(job, name, changes, is_single_site=not topology)
    setting = config.convert({"spec": spec, **options}, SimSetting)
    reporter = ProgressReporter(progress, costs=not local)

    def on_progress(world: Simulation, closed_rounds: int, rounds: int) -> None:
        # `core`, the coordinator's logic, is None until the simulated coordinator has started.
        if progress and not local and closed_rounds > reporter.last_round:
            reporter.report(world.coordinator.ask(ReadJob(setting.spec["name"], reporter.last_round)))

    with breakpoints_allowed():
        world, status, _ = run_simulation(setting, on_progress, log=print_note)
    reporter.report(status, final=True)
    return finished_run(world, status, costs=not local, project=setting.spec.get("learner", {}).get("project", ""))


def finished_run(world: Simulation, status: JobStatus, costs: bool, project: str = "") -> Run:
    """Return a finished job with its results. Without `costs`, its history has no times, bytes and joules."""
    results, read = simulated_results(world, status.job)
    by_round = {key: Result(body, read, project) for key, body in results.items()}
    return Run(status, round_records(status, costs), status.metrics, by_round)


def run_simulation(
    setting: SimSetting,
    on_progress: Callable[[Simulation, int, int], None],
    trace: TextIO | None = None,
    on_start: Callable[[], None] = lambda: None,
    try_export: bool = True,
    log: Log = lambda text: None,
) -> tuple[Simulation, JobStatus, float]:
    """Run a job in the simulator. Raises the errors of `simulate`.

    Args:
        on_progress: Called with the simulation, the number of closed rounds and the total number of rounds.
        trace: Receives the event log as JSON lines.
        on_start: Called once the setting has been validated.
        try_export: Whether the preflight tests a Learner's export to ONNX. Code that has passed before is skipped.
        log: Receives a line on the keys that were filled in from the data.

    Returns:
        The simulation, the job's full status, and the real seconds that the run took.
    """
    refuse_registry_models(setting.spec, simulated=True)
    # Adapt the job to a fleet without node labels or a model registry: drop its label selector, and use local files for
    # its weights and its pretrained model.
    _refuse_node_folders(setting.spec)
    spec = complete_from_this_machine(without_labels(setting.spec), log, setting.datasets)
    spec = with_pretrained_base(with_local_weights(spec))
    parent = None
    parent_options: dict[str, Any] = {}
    if "retrain" in spec:  # the job continues training an earlier version of the model, its parent
        from fog_sim.parent_version import ParentVersion  # needs numpy, whose absence `_check_packages` explains

        parent = ParentVersion.find(spec["retrain"]["model"])
        spec["retrain"] = {**spec["retrain"], "model": parent.name}
        # The job starts from the parent's weights, and inherits its input shape, scaling and classes.
        parent_options = {"weights": parent.weight_files, "inherited": parent.inputs}
    started_at = time.perf_counter()
    job = job_from(spec, "the job")
    # The fleet's "shape" is its list of nodes, each with a tier and a site.
    if setting.topology:
        node_profiles = load_shape(Path(setting.topology))
    else:
        node_profiles = shape_for(job, setting.nodes or job.nodes.count or DEFAULT_NODES)
    check_groups_match_fleet(job, {profile.name: (profile.tier, profile.site) for profile in node_profiles})
    fault_schedule = load_schedule(Path(setting.faults)) if setting.faults else None
    link_and_machine_models = fleet(setting.links)
    _check_code(job, setting.allow_models)
    _check_packages(job)
    on_start()
    from foglearn.export_dry_run_cache import ExportDryRunCache  # needs numpy too

    dry_run_cache = ExportDryRunCache(job)
    try_export = try_export and not dry_run_cache.has_passed()
    with contextlib.ExitStack() as exit_stack:

        def make_backend(*arguments: Any, **options: Any) -> tuple[Backend, costs.OpCosts]:
            """Open the backend, which performs the job's tensor computations, and return it with their costs."""
            run_options: dict[str, Any] = {"allow_models": setting.allow_models, "try_export": try_export}
            if setting.datasets:
                run_options["paths"] = setting.datasets
            backend, op_costs = costs.torch_backend(*arguments, **(options | parent_options | run_options))
            # Only a backend that has data (`examples`) can have tested the export, and it has passed if there are no
            # warnings. A backend without that attribute never counts as passed.
            if try_export and backend.examples is not None and not getattr(backend, "warnings", True):
                dry_run_cache.record_pass()
            # End a Learner's process with the run, instead of leaving that to the garbage collector.
            exit_stack.callback(getattr(backend, "close", lambda: None))
            return backend, op_costs

        def on_round(closed_rounds: int, rounds: int) -> None:
            on_progress(world, closed_rounds, rounds)

        if setting.local:
            world = fleet_for(job, node_profiles, make_backend)
            if parent is not None:
                parent.register(world.coordinator)
            submit_result(world, job, run_on(world, job, on_round))
            return world, full_status(world.coordinator, job.name), time.perf_counter() - started_at
        world = Simulation(
            node_profiles,
            link_and_machine_models,
            make_backend,
            seed=setting.seed,
            trace=trace,
            chunk_bytes=CHUNK_BYTES[setting.level],
        )
        world.start(setting.limit_s)
        if parent is not None:
            parent.register(world.coordinator)
        name = world.submit(spec, after_s=0.0)
        if fault_schedule is not None:
            world.inject(fault_schedule)
        if fault_schedule is None or not any(fault.kind == "join" for fault in fault_schedule.faults):
            world.require_placed(name)
        world.run(name, setting.limit_s, on_progress=on_round)
    status = full_status(world.coordinator, name)
    if status.state not in ENDED_STATES:
        raise TimedOut(f"{name} is {status.state} after {setting.limit_s:g} simulated seconds: {status.line}")
    return world, require_finished(status), time.perf_counter() - started_at


def _refuse_node_folders(spec: dict[str, Any]) -> None:
    """Raise ConfigError if the data set has a folder for each node, as the demo's have. They would pass for classes."""
    if "learner" in spec:
        return
    name = spec.get("data", {}).get("name", "")
    for path in filter(Path.is_dir, dataset_search_paths(name, {}, os.environ) if name else ()):
        entries = sorted(entry for entry in path.glob("[!.]*") if entry.is_dir() or entry.suffix not in (".md", ".txt"))
        if len(entries) > 1 and all(
            entry.is_dir() and re.fullmatch(r"(agent|cloud)-\d+", entry.name) for entry in entries
        ):
            raise ConfigError(
                f"data set {name}: {path} has a folder for each node ({entries[0].name}, {entries[1].name}), but all "
                "simulated nodes read the same files; run the job with `fogctl demo --job FILE`, which gives each node "
                f"its folder, or move the files of all nodes into {path} itself"
            )


def _check_packages(job: JobFile) -> None:
    """Raise ConfigError if torch or numpy is needed and missing. A Learner's imports are checked by its preflight."""
    needs_torch = job.learner is UNSET and not job.trains_with_numpy
    package, install = ("torch", "'foglearn[torch]'") if needs_torch else ("numpy", "numpy")
    if find_spec(package) is None:
        raise ConfigError(f"simulating this job needs {package}, which is not installed: pip install {install}")


def _check_code(job: JobFile, allowed: Sequence[str]) -> None:
    """Raise Refused for code that the caller has not allowed, and ConfigError for code that is only on a real fleet.

    The latter is `model.module`, a Python file in the coordinator's registry.
    """
    factories = {}
    for key, model in model_sections(job).items():
        if "module" in model:
            raise ConfigError(NOT_SUBMITTED_MESSAGE)
        factories[f"{key}.import"] = str(model.get("import", ""))
    if job.learner is not UNSET and not job.learner.project:
        module = job.learner.reference.partition(":")[0]
        if not is_factory_allowed(job.learner.reference, allowed):
            raise Refused(
                f"learner: the job's folder has no module {module}; name its folder in learner.project, "
                f"or if it is installed and you trust it, allow it: --allow-model {module}"
            )
    for key, factory in factories.items():
        if factory and not is_factory_allowed(factory, allowed):
            raise Refused(
                f"{key}: {factory} is code that would run here; if you trust it, allow it: "
                f"--allow-model {factory.partition(':')[0]}"
            )


def simulated_results(world: Simulation, job: str) -> tuple[dict[str, JobResult], Callable[[str], memoryview]]:
    """Return the results of a finished job, and a function that reads their files by digest.

    The key of a result is a round's number, "best", or an empty string for the last round.
    """
    files = world.coordinator.files.contents
    # In the coordinator's entry for a job, `job` is its record and `file` its job file.
    entry = world.coordinator.core.job_table[job]
    kept_rounds = map(str, sorted(entry.job.kept_digests))
    results = {key: world.coordinator.ask(FetchResult(job, key)) for key in ("", *kept_rounds)}
    if entry.file.evaluation.keep_best:
        with contextlib.suppress(FogError):  # no round may have been evaluated
            results["best"] = world.coordinator.ask(FetchResult(job, "best"))
    return results, lambda digest: memoryview(files[digest])
