"""Runs a job for every combination of a grid of values and for several seeds, in the simulator or on a fleet.

Finished runs are reused as long as the job and the code are the same. The code is that of foglearn and of the job's
projects, the folders with the user's own training (`learner`) or aggregation (`strategy`) code. A `spec` is a validated
job as a plain dict.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, JobFailed, Refused, TimedOut, explain_os_error
from fog_common.wire.api.jobs import JobStatus, MetricInfo
from fog_common.wire.api.requests import FetchResult, ListJobs
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, FAILED, FINISHED
from fog_learning.core.registry import METHODS
from fog_learning.data import dataset_search_paths
from fog_sim.links import fleet
from fog_sim.runs.call import call_identity
from fog_sim.runs.pool import ExecutorPool, RunPool
from fog_sim.runs.runner import Runner
from fog_sim.runs.store import PACKAGES, RunStore, cache_folder, source_digest
from foglearn import submission
from foglearn.client import Client
from foglearn.job_completion import JobCompleter
from foglearn.job_polling import ask_with_retry, poll_brief_status
from foglearn.jobfile import JobSource, checked_spec, to_yaml_types
from foglearn.projects import project_files
from foglearn.settings import load_settings
from foglearn.simulation import SimSetting, run_simulation

MAX_RUNS: Final = 10_000
_simulation_lock: Final = threading.Lock()
"""Allows one simulation at a time in a process, because threads share torch's random number generator."""
OnProgress = Callable[[int, int], None]
GridPoint = tuple[dict[str, Any], dict[str, Any]]
"""The grid's values for one run, and the job that results from them."""


class SweepRun(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a sweep.

    Attributes:
        values: The grid's values, by dotted key.
        seed: The job's seed.
        metrics: The last value of each metric.
        headline: The primary metrics of the learning method, the main one first.
        rounds: The number of completed rounds.
        wall_s: The job's duration, simulated or real. None with `local=True`.
        sent_bytes: What its nodes sent. None with `local=True`.
        digest: The BLAKE3 of the trained weights.
        job: The job's name on the fleet; "" in a simulation.
        error: Why the run failed; "" if it finished.
        resumed: Whether the run was reused from an earlier sweep.
    """

    values: dict[str, Any] = {}
    seed: int = 0
    metrics: dict[str, float] = {}
    headline: tuple[MetricInfo, ...] = ()
    rounds: int = 0
    wall_s: float | None = None
    sent_bytes: float | None = None
    digest: str = ""
    job: str = ""
    error: str = ""
    resumed: bool = False

    def record(self) -> dict[str, Any]:
        """Return the run as a flat dict, a row for `pandas.DataFrame`."""
        fields = {name: getattr(self, name) for name in ("rounds", "wall_s", "sent_bytes", "digest", "job", "error")}
        leading_columns = {**self.values, "seed": self.seed}
        # Nodes choose the names of metrics, so the fixed fields come last and cannot be overwritten.
        # `leading_columns` appears twice: first to set the order of the columns, then to restore their values.
        return leading_columns | self.metrics | leading_columns | fields


def sweep(
    job: JobSource,
    grid: Mapping[str, Iterable[Any]] | None = None,
    seeds: int = 1,
    *,
    changes: Mapping[str, Any] | None = None,
    parallel: int = 1,
    executor: Executor | None = None,
    fresh: bool = False,
    nodes: int | None = None,
    links: str | os.PathLike[str] = "wifi",
    topology: str | os.PathLike[str] = "",
    local: bool = False,
    allow_models: Sequence[str] = (),
    methods: Sequence[str] | None = None,
    progress: OnProgress | None = None,
) -> list[SweepRun]:
    """Simulate a job for every combination of the grid's values.

    Finished runs are cached, so a second call performs only the missing ones.

    Args:
        job: A job file, or the same keys as a dict.
        grid: The values to try, by dotted key: `{"train.lr": [0.01, 0.1]}`.
        seeds: Runs for each combination. The seeds of the job and of the simulated fleet rise by one each time.
        changes: Values that replace the job's in all runs.
        parallel: The number of processes. They import the calling script, so it needs `if __name__ == "__main__":`.
        executor: Performs the runs instead, and is left open. Its workers need the same foglearn, and the project and
            the data at the same paths.
        fresh: Ignore the cache, and perform all runs again.
        nodes: As for `simulate`.
        links: The network, as for `simulate`.
        topology: As for `simulate`.
        local: Only train, without simulating links, times and bytes.
        allow_models: Installed modules of your own that the job may run.
        methods: Learning methods from installed packages that the job may use; by default those of `fogctl.yaml`.
        progress: Is called with the numbers of finished and of all runs.

    Returns:
        The runs in the order of the grid. One whose job failed has an `error`.

    Raises:
        ConfigError: An argument or one of the jobs is wrong.
        Refused: A process that performs runs has other source code.
        JobFailed: The executor broke, or a run's process died twice.
    """
    methods = load_settings(os.environ.get("FOGLEARN_CONFIG")).methods if methods is None else tuple(methods)
    METHODS.allow(methods)
    if parallel < 1 or (executor is not None and parallel > 1):
        raise ConfigError("parallel: expected 1 or more processes, and no executor beside them")
    if local and links != "wifi":
        raise ConfigError("a local run has no links; leave one of the two out")
    points = grid_points(job, grid, seeds, changes, is_single_site=not topology)
    files = {"links": os.path.expanduser(links), "topology": os.path.expanduser(topology)}
    options: dict[str, Any] = {"spec": {}, "nodes": nodes, "allow_models": allow_models, "local": local}
    setting = config.convert(options | files, SimSetting)
    code_digest = cache(_code_digest)
    calls = []
    for index, (_, spec) in enumerate(points):
        run_setting = replace(setting, spec=spec, seed=index % seeds)
        calls.append(partial(_simulate, run_setting, methods, code_digest(_project_folders(spec))))
    with explain_os_error(
        f"finished runs cannot be kept in {cache_folder('sweeps')}", "set XDG_CACHE_HOME to another folder"
    ):
        store = RunStore(cache_folder("sweeps"), _input_files(setting, points))
    with contextlib.closing(RunPool(parallel)) if parallel > 1 else contextlib.nullcontext() as pool:
        runner = Runner(store, pool if executor is None else ExecutorPool(executor), fresh)
        if progress is not None:
            runner.on_progress = lambda state: progress(state.finished, state.total)
        runs = runner.results("", [("", call) for call in calls])  # without a title or labels
    # Failed runs leave the cache, so that the next sweep tries them again.
    store.discard(call_identity(call) for call, run in zip(calls, runs, strict=True) if run.error)
    return [
        replace(run, values=values, seed=spec["seed"], resumed=runner.finished[call_identity(call)].resumed)
        for (values, spec), call, run in zip(points, calls, runs, strict=True)
    ]


def sweep_on_fleet(
    client: Client,
    points: Sequence[GridPoint],
    parallel: int = 1,
    fresh: bool = False,
    progress: OnProgress | None = None,
) -> list[SweepRun]:
    """Run the points as jobs, `parallel` at a time.

    A job's name is derived from its content, so a second call finds and reuses the jobs of the first.
    """
    if parallel < 1:
        raise ConfigError("parallel: expected 1 or more jobs")
    newest_jobs = {job.name: job for job in reversed(ask_with_retry(client, ListJobs()).jobs)}
    unusable_states = ENDED_STATES if fresh else (FAILED, CANCELLED)
    # `name` is what was asked for, and `job.job` is the name on the fleet, which may have a suffix such as -2.
    job_by_name = {name: job.job for name, job in newest_jobs.items() if job.state not in unusable_states}
    existing_jobs = set(job_by_name.values())
    project_digest = cache(_project_digest)
    completer = JobCompleter(client, submission.print_note)
    waiting = deque((values, completer.complete(spec)) for values, spec in points)
    running = deque[tuple[GridPoint, str]]()
    runs = list[SweepRun]()
    while waiting or running:
        while waiting and len(running) < parallel:
            point = waiting.popleft()
            _, spec = point
            content = repr((spec, project_digest(_project_folders(spec))))
            content_hash = blake3(content.encode()).hexdigest()
            name = f"{spec['name'][:21]}-{content_hash[:10]}"  # a job's name has at most 32 characters
            if not job_by_name.get(name):
                job_by_name[name] = submission.submit(client, {**spec, "name": name}).job
            running.append((point, job_by_name[name]))
        if progress is not None:
            progress(len(runs), len(points))
        (values, spec), job = running.popleft()
        status = poll_brief_status(client, job, lambda status: status.state in ENDED_STATES)
        if status.state == FINISHED:
            run = _finished_run(status, ask_with_retry(client, FetchResult(job)).digest)
        else:
            run = SweepRun(error=status.why or status.state)
        runs.append(replace(run, values=values, seed=spec["seed"], job=job, resumed=job in existing_jobs))
    if progress is not None:
        progress(len(runs), len(points))
    return runs


def grid_points(
    job: JobSource,
    grid: Mapping[str, Iterable[Any]] | None,
    seeds: int,
    changes: Mapping[str, Any] | None,
    is_single_site: bool = False,
) -> list[GridPoint]:
    """Return all runs of a sweep, with the seeds of one combination next to each other.

    Every job is validated here, so a ConfigError is raised before any run begins. `is_single_site` says that all nodes
    are alike and on one local network, which affects only the warnings.
    """
    axes = {}
    for key, values in (grid or {}).items():
        is_iterable = isinstance(values, Iterable) and not isinstance(values, str | Mapping)
        axes[key] = to_yaml_types(list(itertools.islice(values, MAX_RUNS + 1)), ("grid", key)) if is_iterable else []
        if not axes[key] or len(set(map(repr, axes[key]))) < len(axes[key]):
            raise ConfigError(f"grid: {key}: expected a list of different values, such as [0.01, 0.1]")
    if not 1 <= seeds * math.prod(map(len, axes.values())) <= MAX_RUNS:
        raise ConfigError(f"a sweep has 1 to {MAX_RUNS} runs; change the grid or the number of seeds")
    points: list[GridPoint] = []
    for combination in itertools.product(*axes.values()):
        grid_values = dict(zip(axes, combination, strict=True))
        spec = checked_spec(job, changes=changes, is_single_site=is_single_site, grid=grid_values)
        if METHODS[spec["method"]["name"]].serves:
            raise ConfigError("a serving job never ends, so it cannot be part of a sweep")
        points += [(grid_values, {**spec, "seed": spec["seed"] + step}) for step in range(seeds)]
    return points


def _simulate(setting: SimSetting, methods: tuple[str, ...], expected_digest: str) -> SweepRun:
    """Perform one run. This may execute in another process or on another machine."""
    if _code_digest(_project_folders(setting.spec)) != expected_digest:
        raise Refused(
            f"the worker on {os.uname().nodename} has other source code; "
            "give it the same foglearn and project, and change neither during a sweep"
        )
    with _simulation_lock:
        METHODS.allow(methods)
        try:
            simulation, status, _ = run_simulation(setting, lambda *_: None, try_export=False)
        except (JobFailed, TimedOut) as error:
            return SweepRun(error=str(error))
    run = _finished_run(status, simulation.coordinator.ask(FetchResult(status.job)).digest)
    return replace(run, wall_s=None, sent_bytes=None) if setting.local else run


def _finished_run(status: JobStatus, digest: str) -> SweepRun:
    return SweepRun(
        metrics=status.metrics,
        headline=status.headline,
        rounds=status.round,
        wall_s=status.wall_s,
        sent_bytes=status.bytes.total,
        digest=digest,
    )


def _project_folders(spec: dict[str, Any]) -> tuple[str, ...]:
    sections = [spec.get(name) or {} for name in ("learner", "strategy")]
    return tuple(section["project"] for section in sections if section.get("project"))


def _project_digest(folders: tuple[str, ...]) -> str:
    contents = [project_files(Path(folder)) for folder in folders]
    return blake3(msgspec.msgpack.encode(contents, order="sorted")).hexdigest()


@cache
def _foglearn_digest() -> str:
    return source_digest((*PACKAGES, "foglearn"))


def _code_digest(projects: tuple[str, ...]) -> str:
    return _foglearn_digest() + _project_digest(projects)


def _input_files(setting: SimSetting, points: Sequence[GridPoint]) -> list[Path]:
    """Return the files whose change invalidates cached runs: data, allowed modules and any file that a job names."""
    top_level_names = (name.partition(".")[0] for name in setting.allow_models)
    modules = (find_spec(name) for name in top_level_names if name.isidentifier())
    named_paths = {
        setting.links,
        setting.topology,
        *_strings_in([spec for _, spec in points]),
        *(module.origin or "" for module in modules if module),
    }
    # `fleet` loads the simulated network, which may name a file with recorded movements of the nodes.
    if (mobility := fleet(setting.links).mobility) is not None and mobility.trace:
        named_paths.add(mobility.trace)
    dataset_names = {spec.get("data", {}).get("name", "") for _, spec in points}
    data_paths = {
        str(location) for name in dataset_names if name for location in dataset_search_paths(name, {}, os.environ)
    }
    if any("learner" in spec for _, spec in points):  # the user's training code may open any data set
        data_paths.add(os.path.expanduser(os.environ.get("FOGLEARN_DATA", "")))
    return [Path(location) for location in sorted({*data_paths, *filter(os.path.isfile, named_paths)}) if location]


def _strings_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _strings_in(item)
