"""`fogctl sim`: run a job on a simulated fleet, in virtual time. Machines, transfer and coordinator are the real ones; torch computes for real."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, TextIO

import typer
from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused, TimedOut
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.states import ENDED
from fog_common.wire.api.verbs import FetchResult, ReadJob
from fog_learning.job.sections import MAX_NODES, JobFile
from fogctl.jobfile import AllowOption, NameOption, SetOption, read_spec
from fogctl.session import Session, command
from fogctl.show.output import aligned, duration, figure_text, label, listing, size
from fogctl.show.progress import ProgressView
from fogctl.show.radio import radio_cells, radio_data, radio_lines
from fogctl.stopping import stoppable


class Level(StrEnum):
    """Unit that a simulated link carries at a time."""

    CHUNK = "chunk"
    MESSAGE = "message"


LINKS: Final = "wifi"
CHUNK_BYTES: Final = {Level.CHUNK: 256 * 1024, Level.MESSAGE: 1 << 31}


class SimSetting(Struct, frozen=True):
    """All that a simulation depends on. topology, faults: paths of files; '' without one."""

    spec: dict[str, Any]
    nodes: int
    topology: str
    links: str
    level: Level
    faults: str
    seed: int
    limit_s: float
    allow_models: tuple[str, ...]
    methods: tuple[str, ...]
    out: str = ""
    """Folder for the result; '': it is not written."""
    local: bool = False


class SimResult(Struct, frozen=True):
    data: dict[str, Any]
    lines: list[str]
    cells: dict[str, str]
    """Column -> text of its row among other seeds."""


def register(app: typer.Typer) -> None:
    @command(app, "sim", connects=False)
    def sim(
        session: Session,
        job: Annotated[Path, typer.Argument(metavar="JOB", help="Job file.")],
        name: NameOption = None,
        sets: SetOption = None,
        nodes: Annotated[
            int | None,
            typer.Option(
                "--nodes", min=1, max=MAX_NODES, help="Nodes with data, beside one cloud node (default: as many as the job names, otherwise 4)."
            ),
        ] = None,
        topology: Annotated[
            Path | None, typer.Option("--topology", metavar="FILE", help="All nodes, their tiers and sites; instead of --nodes.")
        ] = None,
        links: Annotated[
            str, typer.Option("--links", metavar="NAME|FILE", help="lan, wifi, lte, lte-cell, fog, sites, or a YAML file of links and node models.")
        ] = LINKS,
        level: Annotated[
            Level,
            typer.Option("--level", help="chunk: frames as live, 256 KiB each; message: a message is one frame, for large models on many nodes."),
        ] = Level.CHUNK,
        faults: Annotated[Path | None, typer.Option("--faults", metavar="FILE", help="Fault schedule (YAML).")] = None,
        trace: Annotated[Path | None, typer.Option("--trace", metavar="FILE", help="Write the event log, one JSON object a line.")] = None,
        out: Annotated[Path | None, typer.Option("--out", metavar="DIR", help="Write the result there, as `fogctl job result` does.")] = None,
        local: Annotated[
            bool, typer.Option("--local", help="Only compute: the same learning in less time, without links, times, bytes and joules.")
        ] = False,
        seed: Annotated[int, typer.Option("--seed", help="Seed of the fleet's spread, jitter and losses (the job has its own).")] = 0,
        seeds: Annotated[
            int, typer.Option("--seeds", min=1, max=1000, metavar="K", help="Run K times, each with the next seed of the fleet and of the job.")
        ] = 1,
        parallel: Annotated[
            int, typer.Option("--parallel", min=1, max=256, metavar="N", help="Run the seeds in N processes; the results are the same.")
        ] = 1,
        limit: Annotated[float, typer.Option("--limit", min=1, metavar="SECONDS", help="Virtual seconds until the run is given up.")] = 86_400.0,
        allow_model: AllowOption = None,
    ) -> None:
        """Run JOB in virtual time on modelled machines and links. All times, bytes and joules are simulated; accuracy is real."""
        from foglearn.jobfile import refuse_registered

        if trace and seeds > 1:
            raise ConfigError("--trace writes the log of one run; leave out --seeds")
        if out and seeds > 1:
            raise ConfigError("--out writes the result of one run; leave out --seeds")
        if parallel > 1 and seeds == 1:
            raise ConfigError("--parallel runs seeds side by side, one simulation uses one core; add --seeds K")
        if local and (faults or trace or links != LINKS or level != Level.CHUNK):
            raise ConfigError("--local has no links, faults or event log; leave it out, or leave out --links, --level, --faults and --trace")
        session.allow_methods()
        spec = read_spec(job, name=name, sets=sets)
        refuse_registered(spec)
        count = nodes or spec["nodes"]["count"] or 4
        allowed = tuple(allow_model or ()), tuple(session.methods())
        setting = SimSetting(
            spec, count, str(topology or ""), links, level, str(faults or ""), seed, limit, *allowed, str(out.expanduser()) if out else "", local
        )
        with stoppable(), ProgressView() as view, open(trace, "w", encoding="utf-8") if trace else contextlib.nullcontext() as file:
            show = partial(view.show, spec["name"])
            results = [simulate(setting, show, file)] if seeds == 1 else _by_seed(setting, seeds, parallel, show)
        head = "in one process, without links:" if local else f"simulated, with links {links} at level {level}:"
        if seeds == 1:
            session.out.result(results[0].data, [head, *results[0].lines])
        else:
            table = listing(list(results[0].cells), [list(result.cells.values()) for result in results], spare=("event log",))
            session.out.result({"runs": [result.data for result in results]}, [head, *table])


def _by_seed(setting: SimSetting, seeds: int, parallel: int, show: Callable[..., None]) -> list[SimResult]:
    from fog_sim.runs.pool import RunPool
    from fog_sim.runs.runner import Runner

    settings = [replace(setting, seed=setting.seed + k, spec={**setting.spec, "seed": setting.spec["seed"] + k}) for k in range(seeds)]
    with contextlib.closing(RunPool(parallel)) if parallel > 1 else contextlib.nullcontext() as pool:
        runner = Runner(pool=pool)
        runner.on_progress = lambda progress: show(progress.fraction, f"{progress.finished} of {progress.total} runs")
        return runner.results("", [(f"seed {each.seed}", partial(_run, each)) for each in settings])


def _run(setting: SimSetting) -> SimResult:
    from fog_learning.methods import METHODS
    from fog_sim.runs.progress import advance

    METHODS.allow(setting.methods)
    return simulate(setting, lambda fraction, *texts: advance(fraction))


def simulate(setting: SimSetting, show: Callable[..., None], trace: TextIO | None = None) -> SimResult:
    """Run the job. show: gets the fraction done and texts about it. TimedOut after limit_s virtual seconds, with the job's state. Refused: a model
    whose module is not allowed. Errors of `checked_end` for a job that does not finish."""
    from fog_learning.job.groups import check_fleet, model_sections
    from fog_learning.job.reading import job_from
    from fog_learning.models import is_allowed
    from fog_learning.models.shipped import NOT_SUBMITTED
    from fog_sim.costs import torch_backend
    from fog_sim.faults import load_schedule
    from fog_sim.links import fleet
    from fog_sim.local import fleet_for
    from fog_sim.shape import load_shape, shape_for
    from fog_sim.world import Simulation
    from foglearn.following import checked_end
    from foglearn.result import check_folder

    began, job = time.perf_counter(), job_from(setting.spec, "the job")
    places = load_shape(Path(setting.topology)) if setting.topology else shape_for(job, setting.nodes)
    check_fleet(job, {place.name: (place.tier, place.site) for place in places})
    for key, model in model_sections(job).items():
        if "module" in model:
            raise ConfigError(NOT_SUBMITTED)
        factory = str(model.get("import", ""))
        if factory and not is_allowed(factory, setting.allow_models):
            raise Refused(
                f"{key}.import: {factory} is code that would run here; if you trust it, allow it: --allow-model {factory.partition(':')[0]}"
            )
    schedule, models = load_schedule(Path(setting.faults)) if setting.faults else None, fleet(setting.links)
    check_folder(Path(setting.out))
    show(0.0, "the nodes start")
    backend = partial(torch_backend, allow_models=setting.allow_models)
    if setting.local:
        return _local(setting, job, fleet_for(job, places, backend), show)
    world = Simulation(places, models, backend, seed=setting.seed, trace=trace, chunk_bytes=CHUNK_BYTES[setting.level])
    world.start(setting.limit_s)
    name = world.submit(setting.spec, after_s=0.0)
    if schedule is not None:
        world.inject(schedule)

    def progress(closed: int, rounds: int, ended: bool = False) -> None:
        show(1.0 if ended else min(closed / max(1, rounds), 0.999), f"round {closed} of {rounds}", f"{duration(world.kernel.now)} simulated")

    world.run(name, setting.limit_s, on_progress=progress)
    status = world.coordinator.ask(ReadJob(name))
    progress(status.round, status.rounds, ended=True)
    if status.state not in ENDED:
        raise TimedOut(f"{name} is {status.state} after {setting.limit_s:g} simulated seconds: {status.line}")
    return _result(setting, world, checked_end(status), time.perf_counter() - began)


def _local(setting: SimSetting, job: JobFile, world: Any, show: Callable[..., None]) -> SimResult:
    from fog_sim.local import hand_in, run_on
    from fogctl.show.heat_map import heat_map_lines
    from fogctl.show.watch import learning_rows

    began = time.perf_counter()
    run = run_on(world, job, lambda closed, rounds: show(closed / max(1, rounds), f"round {closed} of {rounds}"))
    real_s = time.perf_counter() - began
    hand_in(world, job, run)
    status = world.coordinator.ask(ReadJob(job.name))
    data: dict[str, Any] = {"job": status.job, **{figure.name: status.metrics.get(figure.name) for figure in status.headline}}
    data |= {"rounds": status.round, "nodes": len(world.nodes) - 1, "local": True, "real_s": round(real_s, 3), "job_seed": job.seed}
    data["history"] = [{"round": entry.round, **entry.numbers} for entry in status.history]
    rows = [*learning_rows(status, details=False), ("rounds", f"{status.round} of {status.rounds}"), ("real time", duration(real_s))]
    lines = [*aligned(rows), *heat_map_lines(status.pairs), *_written(setting, world, status, data)]
    return SimResult(data, lines, {"job seed": str(job.seed), **_learning_cells(status)})


def _written(setting: SimSetting, world: Any, status: JobStatus, data: dict[str, Any]) -> list[str]:
    """Write the result if the setting says so, and note that in `data`; returns the lines about it."""
    from fogctl.show.written import written_lines
    from foglearn.result import write_result

    if not setting.out:
        return []
    body, files = world.coordinator.ask(FetchResult(status.job)), world.coordinator.files.contents
    data["result"] = write_result(body, lambda digest: memoryview(files[digest]), Path(setting.out))
    return written_lines(data["result"])


def _learning_cells(status: JobStatus) -> dict[str, str]:
    cells = {label(figure): figure_text(status.metrics.get(figure.name), figure.unit) for figure in status.headline}
    return cells | ({"worst node": figure_text(status.by_node.worst, status.headline[0].unit)} if status.by_node else {})


def _result(setting: SimSetting, world: Any, status: JobStatus, real_s: float) -> SimResult:
    from fogctl.show.watch import summary_lines
    from fogctl.verbs.demo import broker_lines, summary

    events, digest = world.kernel.events, world.digest.hexdigest()
    data = summary(status, "simulated", len(world.nodes) - 1)
    data |= {"broker_bytes": world.broker.bytes, "simulated": True, "events": events, "real_s": round(real_s, 3), "log_digest": digest}
    data |= {"links": setting.links, "level": setting.level.value, "seed": setting.seed, "job_seed": setting.spec["seed"]}
    shown = summary_lines(replace(status, version=""))  # the registry ends with the simulation
    radio = world.radio_report(status.job)
    if radio is not None:
        data["radio"] = radio_data(radio)
        shown += radio_lines(radio)
    lines = [*shown, *broker_lines(world.broker.bytes), f"{events} events in {real_s:.1f} s of real time; event log {digest}"]
    lines += _written(setting, world, status, data)
    cells = {
        "seed": str(setting.seed),
        "job seed": str(setting.spec["seed"]),
        **_learning_cells(status),
        "time": duration(status.wall_s),
        "bytes": size(status.bytes.total),
        **({} if radio is None else radio_cells(radio)),
        "event log": digest,
    }
    return SimResult(data, lines, cells)
