"""`fogctl sim` runs a job on a simulated fleet, in virtual time.

The protocols, the transfer layer and the coordinator are the production code, and the training is real. Only the
machines and their links are modelled, and a "local" run leaves those out too.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TextIO

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.privacy.error_bar import names_with_error_bar
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.text import format_duration, path_argument
from fog_learning.job.sections import MAX_NODES
from fog_learning.training.process.terminal import breakpoints_allowed
from fogctl.commands.demo import broker_traffic_lines, summary_json
from fogctl.commands.jobs import DetailsOption
from fogctl.commands.ui import require_web_packages, start_web_server
from fogctl.jobfile import AllowModelOption, NameOption, SetOption, read_job_spec
from fogctl.session import Session, argument, option, switch
from fogctl.show.output import (
    Output,
    format_bytes,
    format_metric,
    format_metric_value,
    format_table,
    metric_label,
    write_warning,
)
from fogctl.show.progress import ProgressView
from fogctl.show.radio import radio_cells, radio_json, radio_lines
from fogctl.stopping import interrupt_on_signals
from foglearn.job_warnings import NoteDeduplicator, WarningDeduplicator

if TYPE_CHECKING:
    from fog_sim.world import Simulation
    from foglearn.simulation import SimSetting


class LinkLevel(StrEnum):
    """The unit in which a simulated link carries data."""

    CHUNK = "chunk"
    MESSAGE = "message"


DEFAULT_LINKS: Final = "wifi"
MAX_TREE_CHANGES_SHOWN: Final = 5


class SimResult(Struct, frozen=True):
    """The outcome of one simulation, as `data` for --json and as `lines` for the terminal."""

    data: dict[str, Any]
    lines: list[str]
    cells: dict[str, str]
    """This run's row in the table that compares several seeds, by column name."""


def sim(
    session: Session,
    job: Path = argument("JOB", "The job file."),
    name: NameOption = None,
    sets: SetOption = None,
    nodes: int | None = option(
        None,
        "Number of nodes with data, in addition to one cloud node (default: as many as the job names, otherwise 4).",
        min=1,
        max=MAX_NODES,
    ),
    topology: Path | None = option(
        None, "YAML file that lists all nodes by tier and site. Use it instead of --nodes.", "FILE"
    ),
    links: str = option(
        DEFAULT_LINKS,
        "Model of the links: lan, wifi, lte, lte-cell, fog, sites, mobile, "
        "or a YAML file that describes links and nodes.",
        "NAME|FILE",
    ),
    level: LinkLevel = option(
        LinkLevel.CHUNK,
        "With chunk, messages travel in frames of 256 KiB as in a real fleet. "
        "With message, each is one frame, which is faster for large models on many nodes.",
    ),
    faults: Path | None = option(None, "YAML file with a schedule of faults to inject.", "FILE"),
    trace: Path | None = option(None, "Write the event log to this file, one JSON object per line.", "FILE"),
    out: Path | None = option(None, "Write the result to this folder, as `fogctl job result` does.", "DIR"),
    local: bool = switch(
        "Only train, without links, times, bytes and energy. It is faster, and learns the same unless timing matters."
    ),
    seed: int = option(0, "Seed for the differences between nodes, jitter and packet loss. The job has its own seed."),
    seeds: int = option(
        1, "Run K times, and increase the seeds of the fleet and the job by one each time.", "K", min=1, max=1000
    ),
    parallel: int = option(1, "Run the seeds in N processes. The results are the same.", "N", min=1, max=256),
    limit: float = option(86_400.0, "Give up after this many simulated seconds.", "SECONDS", min=1),
    ui: bool = switch("Show the finished run in a browser, until Ctrl-C."),
    allow_model: AllowModelOption = None,
    details: DetailsOption = False,
) -> None:
    """Simulate a job on modelled machines and links.

    Times, bytes and energy are simulated, but the training is real, and so is the accuracy.
    """
    from foglearn.result import check_folder
    from foglearn.simulation import SimSetting

    if trace and seeds > 1:
        raise ConfigError("--trace writes the log of one run; leave out --seeds")
    if out and seeds > 1:
        raise ConfigError("--out writes the result of one run; leave out --seeds")
    if parallel > 1 and seeds == 1:
        raise ConfigError("--parallel runs seeds side by side, one simulation uses one core; add --seeds K")
    if local and (faults or trace or links != DEFAULT_LINKS or level != LinkLevel.CHUNK):
        raise ConfigError(
            "--local has no links, faults or event log; leave it out, or leave out --links, --level, "
            "--faults and --trace"
        )
    if ui and (seeds > 1 or local):
        raise ConfigError("--ui shows one run with its links; leave out --seeds and --local")
    if ui:
        require_web_packages()
    session.allow_plugin_methods()
    # Without --topology the fleet is flat: its data nodes are all of one kind and on one local network.
    spec = read_job_spec(job, name=name, overrides=sets, flat_fleet=not topology)
    check_folder((out or Path()).expanduser())
    setting = SimSetting(
        spec,
        nodes,
        str(topology or ""),
        links,
        level.value,
        str(faults or ""),
        seed,
        limit,
        tuple(allow_model or ()),
        local,
    )
    simulations: list[Simulation] = []
    with (
        interrupt_on_signals(),
        ProgressView() as view,
        open(trace, "w", encoding="utf-8") if trace else contextlib.nullcontext() as trace_file,
    ):
        show_progress = partial(view.show, spec["name"])
        with breakpoints_allowed(view.paused):
            if seeds == 1:
                results = [_simulate(setting, show_progress, trace_file, out, simulations.append, session.out, details)]
            else:
                results = _simulate_seeds(setting, tuple(session.methods()), seeds, parallel, show_progress)
    heading = "in one process, without links:" if local else f"simulated, with links {links} at level {level}:"
    if ui:
        _serve_web_page(session, simulations[0], results[0].data, [heading, *results[0].lines])
    elif seeds == 1:
        session.out.result(results[0].data, [heading, *results[0].lines, _next_line(job, name, sets)])
    else:
        table = format_table(
            list(results[0].cells), [list(result.cells.values()) for result in results], optional_columns=("event log",)
        )
        # The seeds read the same files, so their notes differ at most in numbers.
        for note in max((result.data.get("notes", ()) for result in results), key=len):
            session.out.note(f"note: {note}")
        all_warnings = dict.fromkeys(text for result in results for text in result.data.get("warnings", ()))
        for warning in WarningDeduplicator().new_in_lines(all_warnings):
            write_warning(warning)
        problems = [
            f"problem with seed {seed + k}: {text}"
            for k, result in enumerate(results)
            for text in result.data.get("problems", ())
        ]
        session.out.result({"runs": [result.data for result in results]}, [heading, *table, *problems])


def _next_line(job: Path, name: str | None, sets: list[str] | None) -> str:
    """Suggest the command that runs the simulated job on a fleet."""
    options = [*(("--name", name) if name else ()), *(word for value in sets or () for word in ("--set", value))]
    return f"Next, on a fleet: `fogctl submit {path_argument(job)} {shlex.join([*options, '--wait'])}`"


def _serve_web_page(session: Session, simulation: Simulation, data: dict[str, Any], lines: list[str]) -> None:
    from fog_sim.coordinator import USER
    from fogctl.web.gateway import SimulatedGateway
    from fogctl.web.operations import About

    server_info = About(simulation.fleet, USER, simulated=True)
    with (
        interrupt_on_signals(),
        start_web_server(session, SimulatedGateway(simulation), server_info) as server,
        contextlib.suppress(KeyboardInterrupt),
    ):
        session.out.result(
            {**data, "ui_link": server.link}, [*lines, "", "the web page runs until Ctrl-C:", server.link]
        )
        server.wait()


def _simulate_seeds(
    setting: SimSetting, methods: tuple[str, ...], seeds: int, parallel: int, show_progress: Callable[..., None]
) -> list[SimResult]:
    from fog_sim.runs.pool import RunPool
    from fog_sim.runs.runner import Runner

    labelled_runs = []
    for step in range(seeds):
        run = replace(setting, seed=setting.seed + step, spec={**setting.spec, "seed": setting.spec["seed"] + step})
        labelled_runs.append((f"seed {run.seed}", partial(_simulate_one_seed, run, methods)))
    with contextlib.closing(RunPool(parallel)) if parallel > 1 else contextlib.nullcontext() as pool:
        runner = Runner(pool=pool)
        runner.on_progress = lambda progress: show_progress(
            progress.fraction, f"{progress.finished} of {progress.total} runs"
        )
        return runner.results("", labelled_runs)


def _simulate_one_seed(setting: Any, methods: tuple[str, ...]) -> SimResult:
    """Simulate one seed, possibly in another process.

    `setting` is a SimSetting. It is annotated as Any because the runner evaluates these annotations, and that class is
    not imported at start-up.
    """
    from fog_learning.core.registry import METHODS
    from fog_sim.runs.progress import report_progress

    METHODS.allow(methods)
    return _simulate(setting, lambda fraction, *texts: report_progress(fraction))


def _simulate(
    setting: SimSetting,
    show_progress: Callable[..., None],
    trace: TextIO | None = None,
    out: Path | None = None,
    on_finished: Callable[[Simulation], None] = lambda simulation: None,
    output: Output | None = None,
    details: bool = False,
) -> SimResult:
    """Simulate the job once, and write its result to `out` if that is given.

    `show_progress` is called with the fraction done and texts that describe it. Notes and warnings are printed to
    `output`, if that is given. The errors are those of `foglearn.simulate`.
    """
    from fog_coordinator.state.jobs.job_notes import note_lines
    from fog_coordinator.state.jobs.job_warnings import warning_lines
    from fogctl.show.contributions import contribution_lines
    from fogctl.show.result_files import result_file_lines
    from foglearn.result import fields_json, write_result
    from foglearn.simulation import run_simulation, simulated_results

    notes = NoteDeduplicator()
    warnings = WarningDeduplicator()

    def on_progress(simulation: Simulation, closed_rounds: int, rounds: int, ended: bool = False) -> None:
        core = simulation.coordinator.core  # the coordinator's state, or None before it has booted
        entry = core.job_table.get(setting.spec["name"])
        if output and entry and entry.job.started_at is not None:
            for note in notes.new_in_lines(note_lines(entry.job)):
                output.note(f"note: {note}")
            for warning in warnings.new_in_lines(warning_lines(entry.job)):
                write_warning(warning)
        texts = [f"round {closed_rounds} of {rounds}"]
        if not setting.local:
            texts.append(f"{format_duration(simulation.kernel.now)} simulated")
        # The bar stays just short of full until the job has ended.
        fraction_done = 1.0 if ended else min(closed_rounds / max(1, rounds), 0.999)
        show_progress(fraction_done, *texts)

    simulation, status, real_s = run_simulation(
        setting,
        on_progress,
        trace,
        lambda: show_progress(0.0, "the nodes start"),
        log=output.note if output else lambda text: None,
    )
    on_progress(simulation, status.round, status.rounds, ended=True)
    for warning in warnings.new_in_status(status) if output else ():  # those about the result
        write_warning(warning)
    on_finished(simulation)
    summarise = _local_result if setting.local else _simulated_result
    result = summarise(setting, simulation, status, real_s, details)
    if status.report:
        result.data.setdefault("report", reply_to_json(status.report))  # a Learner's metric may have this name
    result.data.update(fields_json(status, "problems", "warnings", "notes"))
    result.lines.extend(f"problem: {problem}" for problem in status.problems)
    if status.limit and not setting.local:
        result.data.setdefault("limit", reply_to_json(status.limit))
        result.lines.append(status.limit.text)
    result.lines.extend(_tree_lines(simulation, status.job))
    if status.contributions:  # what each node has contributed to the model
        result.data.setdefault("contributions", reply_to_json(status.contributions))
        result.lines.extend(["", *contribution_lines(status.contributions)])
    if out is not None:
        # The keys are "" for the last round, "best", and the number of each round whose model was kept.
        replies, read_file = simulated_results(simulation, status.job)
        result.data["result"] = write_result(replies[""], read_file, out.expanduser())
        result.lines.extend(result_file_lines(result.data["result"]))
        for key in filter(str.isdecimal, replies):
            best_remark = " (the best round)" if "best" in replies and replies["best"].round == int(key) else ""
            written = write_result(replies[key], read_file, out.expanduser())
            result.lines.append(f"{written['weights']}{best_remark}")
    return result


def _tree_lines(simulation: Simulation, job: str) -> list[str]:
    """Describe the last few changes to an automatically chosen aggregation tree, and its final shape."""
    from fog_coordinator.jobs.tree_changes import NEW_TREE
    from fog_coordinator.placement.auto_tree import explain_tree

    entry = simulation.coordinator.core.job_table[job]
    changes = [line.text for line in entry.log.lines if line.text.startswith(NEW_TREE)]
    lines = [
        *changes[-MAX_TREE_CHANGES_SHOWN:],
        *explain_tree(entry.job, entry.file, simulation.coordinator.core.node_table),
    ]
    return ["", *lines] if lines else []


def _local_result(
    setting: SimSetting, simulation: Simulation, status: JobStatus, real_s: float, details: bool
) -> SimResult:
    """Summarise a run with --local, which has metrics but no costs. `real_s` is the real time that it took."""
    from fogctl.show.summary import brief_result_lines
    from fogctl.show.watch import model_quality_rows, result_lines
    from foglearn.result import fields_json

    # Under differential privacy, the error bar of the noisy accuracy is reported too.
    reported_metrics = names_with_error_bar((metric.name for metric in status.headline), status.metrics)
    data: dict[str, Any] = {
        "job": status.job,
        **{name: status.metrics.get(name) for name in reported_metrics},
        "rounds": status.round,
        "nodes": len(simulation.nodes) - 1,  # without the cloud node
        "local": True,
        "real_s": round(real_s, 3),
        "job_seed": setting.spec["seed"],
        "history": [{"round": entry.round, **entry.numbers} for entry in status.history],
    }
    data |= fields_json(status, "class_metrics", "detection_metrics")
    if status.baseline:
        data.setdefault("baseline", reply_to_json(status.baseline))  # a Learner's metric may have this name
    rows = [
        *model_quality_rows(status, details=False),
        ("rounds", f"{status.round} of {status.rounds}"),
        ("real time", format_duration(real_s)),
    ]
    if details or not status.report:
        lines = result_lines(status, rows)
    else:
        duration = f"{status.round} of {status.rounds} rounds took {format_duration(real_s)}. --details shows more."
        lines = [*brief_result_lines(status), "", duration]
    return SimResult(data, lines, {"job seed": str(setting.spec["seed"]), **_metric_cells(status)})


def _metric_cells(status: JobStatus) -> dict[str, str]:
    cells = {metric_label(metric): format_metric(status.metrics, metric) for metric in status.headline}
    if status.by_node:  # the nodes have evaluated the model on their own data
        cells["worst node"] = format_metric_value(status.by_node.worst, status.headline[0].unit)
    return cells


def _simulated_result(
    setting: SimSetting, simulation: Simulation, status: JobStatus, real_s: float, details: bool
) -> SimResult:
    """Summarise a run with modelled links. `real_s` is the real time that it took."""
    from fogctl.show.summary import training_summary_lines

    events = simulation.kernel.events
    digest = simulation.digest.hexdigest()  # a hash of the event log, which is equal for identical runs
    data = summary_json(status, "simulated", len(simulation.nodes) - 1)
    data |= {
        "broker_bytes": simulation.broker.bytes,
        "simulated": True,
        "events": events,
        "real_s": round(real_s, 3),
        "log_digest": digest,
        "links": setting.links,
        "level": setting.level,
        "seed": setting.seed,
        "job_seed": setting.spec["seed"],
    }
    # A simulation leaves no version in a registry.
    lines = training_summary_lines(replace(status, version=""), details, next_command="")
    radio = simulation.radio_report(status.job)  # None unless a base station is simulated
    if radio is not None:
        data["radio"] = radio_json(radio)
        lines += radio_lines(radio)
    if (mobility := simulation.broker.mobility) is not None:  # the nodes move, and their direct links come and go
        data["detour_bytes"] = mobility.detour_bytes
        lines.append(
            f"{format_bytes(mobility.detour_bytes)} went over the uplinks between nodes out of each other's range"
        )
    if details:
        lines += broker_traffic_lines(simulation.broker.bytes)
        lines.append(f"{events} events in {real_s:.1f} s of real time; event log {digest}")
    cells = {
        "seed": str(setting.seed),
        "job seed": str(setting.spec["seed"]),
        **_metric_cells(status),
        "time": format_duration(status.wall_s),
        "bytes": format_bytes(status.bytes.total),
        **({} if radio is None else radio_cells(radio)),
        "event log": digest,
    }
    return SimResult(data, lines, cells)
