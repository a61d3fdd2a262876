"""`fogctl demo` starts a fleet with a real broker on this machine, trains a model on it, and shows the costs.

The fleet is a coordinator and several agents, each of which stands for one node. Nodes have a tier (such as edge or
cloud) and a site (a local network), and with --sites each site gets its own broker. The costs are time, bytes and
energy. `fogctl sim` reuses the functions that summarise a run.
"""

from __future__ import annotations

import contextlib
import math
import shlex
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from msgspec.structs import replace

from fog_common.cli.extras import require_extra
from fog_common.disclosure import RUN_CHECK_HINT
from fog_common.errors import ConfigError, FogError
from fog_common.privacy.error_bar import names_with_error_bar
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.data.notes import NOTE_PREFIX
from fog_common.wire.text import group_nodes_by_text
from fog_learning.job.pretrained import is_numpy_model
from fogctl.commands.serving import COMMAND_NAME
from fogctl.commands.ui import WriteOption, require_web_packages, start_web_server
from fogctl.jobfile import AllowModelOption, NameOption, SetOption, read_job_spec
from fogctl.session import Session
from fogctl.show.output import align_columns, format_bytes
from fogctl.stopping import interrupt_on_signals
from foglearn.bundled_files import examples_folder
from foglearn.job_polling import require_finished
from foglearn.settings import Settings

if TYPE_CHECKING:
    from fogctl.web.server import WebServer
    from foglearn.fleet.local_fleet import LocalFleet

DEFAULT_JOB_FILE: Final = examples_folder() / "digits.yaml"
DEFAULT_SITES_JOB_FILE: Final = examples_folder() / "fog.yaml"
"""The default job with --sites."""
MAX_TRAFFIC_ROWS: Final = 14
"""The most rows of the table of broker traffic, including its header."""
TRUNCATED_TRAFFIC_ROWS: Final = 12
"""The rows that are kept of a longer table."""


def demo(
    session: Session,
    job: Annotated[
        Path | None, typer.Option("--job", metavar="FILE", help="Job file (default: the job in examples/digits.yaml).")
    ] = None,
    name: NameOption = None,
    sets: SetOption = None,
    agents: Annotated[
        int | None,
        typer.Option(
            "--agents",
            min=1,
            max=64,
            help="Number of nodes with data (default: as many as the job names, otherwise 4).",
        ),
    ] = None,
    seed: Annotated[int | None, typer.Option("--seed", help="Override the job's seed.")] = None,
    sites: Annotated[
        int,
        typer.Option(
            "--sites", min=0, max=16, help="Number of sites. Each has its own broker, bridged to the cloud's."
        ),
    ] = 0,
    sensor: Annotated[
        bool,
        typer.Option(
            "--sensor", help="Show the way from a sensor to an alarm: record made-up pumps, train, serve, and clog one."
        ),
    ] = False,
    unequal: Annotated[
        bool, typer.Option("--unequal", help="Slow down one agent, and give another a bad link.")
    ] = False,
    broker: Annotated[
        str,
        typer.Option(
            "--broker", help="Broker to start: mosquitto, embedded, or auto (mosquitto if it is installed and starts)."
        ),
    ] = "auto",
    details: Annotated[
        bool,
        typer.Option(
            "--details", help="Add predicted costs, and bytes by formula and as the paper counts them, to the summary."
        ),
    ] = False,
    out: Annotated[
        Path | None,
        typer.Option("--out", metavar="DIR", help="Write the result to this folder, as `fogctl job result` does."),
    ] = None,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the temporary folder with the state, the logs and the result.")
    ] = False,
    stay: Annotated[
        bool,
        typer.Option("--stay", help="Keep the fleet running until Ctrl-C, so that you can try other commands on it."),
    ] = False,
    ui: Annotated[
        bool, typer.Option("--ui", help="Show the fleet in a browser while it trains. Implies --stay.")
    ] = False,
    write: WriteOption = False,
    allow_model: AllowModelOption = None,
) -> None:
    """Train with several agents on this machine, through a real MQTT broker."""
    from fog_agent.shared.config import require_utf8_path
    from fog_learning.core.registry import method_of
    from fog_learning.validation.job_reader import job_from
    from fogctl.show.result_files import result_file_lines
    from foglearn.jobfile import refuse_registry_models, without_labels
    from foglearn.result import check_folder, fetch_result

    if broker not in {"auto", "mosquitto", "embedded"}:
        raise ConfigError(f"--broker: expected auto, mosquitto or embedded, got {broker!r}")
    if write and not ui:
        raise ConfigError("--write is for the web page; add --ui")
    if sensor:
        job_options = {"--job": job, "--name": name, "--set": sets, "--out": out, "--details": details}
        fleet_options = {"--agents": agents, "--sites": sites, "--unequal": unequal, "--allow-model": allow_model}
        if given := [option for option, value in (job_options | fleet_options).items() if value]:
            raise ConfigError(f"--sensor has its own fleet and job; leave out {', '.join(given)}")
    if ui:
        require_web_packages()
    check_folder((out or Path()).expanduser())
    require_utf8_path(tempfile.gettempdir(), "TMPDIR")
    folder = Path(tempfile.mkdtemp(prefix="foglearn-demo-"))
    try:
        if sensor:
            _run_sensor_demo(session, folder, broker, seed or 0, keep=keep, stay=stay or ui, ui=ui, write=write)
            return
        session.allow_plugin_methods()
        default_job = DEFAULT_SITES_JOB_FILE if sites else DEFAULT_JOB_FILE
        spec = read_job_spec(job or default_job, name=name, overrides=sets, seed=seed)
        spec = without_labels(spec)  # the demo's nodes have no labels by which a job could select them
        refuse_registry_models(spec)
        needs_torch = not (spec.get("learner") or is_numpy_model(spec["model"]))
        require_extra("demo", "sqlalchemy", "torch" if needs_torch else "numpy", purpose="the demo")
        agent_count = agents or spec["nodes"]["count"] or 4
        with (
            interrupt_on_signals(),
            run_demo(
                session, folder, spec, agent_count, broker, sites, details, unequal, allow_model or (), ui, write
            ) as demo_run,
        ):
            fleet, data, lines = demo_run
            if out is not None:
                with fleet.client_without_timeout(session.out.note) as client:
                    data["result"] = fetch_result(client, data["job"], out.expanduser())
                lines += result_file_lines(data["result"])
            if keep:
                lines.append(f"kept in {folder}")
            if stay or ui:
                model_name = spec["name"] if method_of(job_from(spec)).gives_model else ""
                _keep_fleet_running(session, fleet, model_name, data, lines)
                return
        session.out.result(data, lines)
    finally:
        if not keep:
            shutil.rmtree(folder, ignore_errors=True)


def _run_sensor_demo(
    session: Session, folder: Path, broker: str, seed: int, *, keep: bool, stay: bool, ui: bool, write: bool
) -> None:
    """Tell the story of --sensor and print its summary. With `stay`, go on showing events until a signal arrives."""
    require_extra("demo", "sqlalchemy", "pyarrow", "onnx", "onnxruntime", purpose="the demo")
    from fogctl.sensor_demo import start_sensor_demo

    with (
        interrupt_on_signals(),
        start_sensor_demo(folder, broker, seed, session.out) as story,
        _serve_web_page(session, story.fleet, Settings().user, write) if ui else contextlib.nullcontext() as web_server,
    ):
        data = story.tell_story()
        rows = [
            ("alarm", f"{data['alarm_after_s']} s after the fault"),
            ("normal again", f"{data['normal_after_s']} s after the repair"),
            ("status silent", f"{data['silence_after_s']} s after the last reading"),
            ("false alarms", str(data["false_alarms"])),
        ]
        lines = ["", *align_columns(rows), "", "to do this yourself, also with a camera: fogctl docs alarms"]
        if keep:
            lines.append(f"kept in {folder}")
        if web_server is not None:
            data["ui_link"] = web_server.link
            lines.append(f"web page: {web_server.link}")
        if not stay:
            session.out.result(data, lines)
            return
        data["broker_address"] = story.fleet.broker_config.address_text
        data["plant_address"] = f"{story.plant_broker.host}:{story.plant_broker.port}"
        lines += [
            "",
            "the fleet and the pumps run until Ctrl-C, and events appear here; in another terminal:",
            f"  export FOGLEARN_BROKER={data['broker_address']}",
            f"  export PLANT_PORT={story.plant_broker.port}",
            f"  {story.mode_command('pump-1', 'fault')}    # or normal, or silent",
        ]
        with contextlib.suppress(KeyboardInterrupt):
            session.out.result(data, lines, wrap=False)
            while True:
                story.show_next_message()


def _keep_fleet_running(
    session: Session, fleet: LocalFleet, model: str, data: dict[str, Any], lines: list[str]
) -> None:
    """Print the result, and keep the fleet running until a signal arrives.

    `model` is the name of the job's model in the registry, or empty if the job adds none. Raises JobFailed if one of
    the fleet's processes exits.
    """
    address = f"{fleet.broker_config.host}:{fleet.broker_config.port}"
    commands = [
        f"  export FOGLEARN_BROKER={address}",
        f"  fogctl {COMMAND_NAME} {model} --on tier=edge" if model else f"  fogctl job result {data['job']}",
    ]
    commands += [
        "to submit your own training code there, also:",
        f"  export FOGLEARN_SIGNING_KEY={shlex.quote(str(fleet.signing_key))}",
    ]
    with contextlib.suppress(KeyboardInterrupt):
        session.out.result(
            {**data, "broker_address": address},
            [*lines, "", "the fleet runs until Ctrl-C; in another terminal:", *commands],
        )
        while True:
            fleet.check_alive()
            time.sleep(1.0)


@contextlib.contextmanager
def run_demo(
    session: Session,
    folder: Path,
    spec: dict[str, Any],
    agents: int,
    broker: str,
    sites: int = 0,
    details: bool = False,
    unequal: bool = False,
    allow_models: Sequence[str] = (),
    ui: bool = False,
    write: bool = False,
) -> Iterator[tuple[LocalFleet, dict[str, Any], list[str]]]:
    """Start a local fleet, run a job on it, and keep the fleet up for the duration of the `with` block.

    Yields:
        The fleet, the data for --json, and the lines of the summary table.

    Raises:
        JobFailed: The job failed. The message gives its reason.
        ConfigError: The fleet cannot run this job, or cannot be built with these options.
    """
    from fog_learning.job.base_weights import with_local_weights
    from fog_learning.models.groups import check_groups_match_fleet
    from fog_learning.validation.job_reader import job_from
    from fogctl.show.watch import summary_lines
    from fogctl.watching import follow_job
    from foglearn.demo.unequal_fleet import DESCRIPTION, UnequalFleet
    from foglearn.fleet.local_fleet import LocalFleet
    from foglearn.submission import submit

    out = session.out
    started_at = time.monotonic()
    if sites > agents or (sites and broker == "embedded"):
        raise ConfigError(
            f"--sites {sites}: at least one agent for each, "
            "and mosquitto as the broker (the embedded one does not support bridges)"
        )
    method_options = {"methods": list(session.methods())}
    if unequal and agents < 3:
        raise ConfigError(f"--unequal: expected 3 agents or more, got {agents}")
    agent_options = method_options | {"allow_models": list(allow_models)}
    fleet_class = UnequalFleet if unequal else LocalFleet
    fleet = fleet_class(
        folder, agents, broker=broker, sites=sites, agent_options=agent_options, coordinator_options=method_options
    )
    check_node_selection(spec, fleet.tiers_and_sites())
    check_groups_match_fleet(job_from(spec), fleet.tiers_and_sites())
    with fleet, contextlib.ExitStack() as stack:
        assert fleet.broker is not None
        if fleet.broker.fallback_notice:
            out.note(fleet.broker.fallback_notice)
        out.note(f"broker {fleet.broker.name}; coordinator; 1 cloud agent, {agents} agents; {fleet.metrics_url}")
        if unequal:
            out.note(DESCRIPTION)
        for site, site_broker in fleet.site_brokers.items():
            site_agents = ", ".join(name for name in fleet.agents if fleet.site_of(name) == site)
            out.note(f"{site}: broker {site_broker.name}, bridged to it; {site_agents}")
        with fleet.client_without_timeout(out.note) as client:
            fleet.wait_for_nodes(client, agents + 1, math.inf, out.note)
            web_server = stack.enter_context(_serve_web_page(session, fleet, client.user, write)) if ui else None
            name = submit(client, with_local_weights(spec), log=out.note).job
            status = follow_job(client, name, out, amend=lambda status: _with_withheld_notes(status, fleet))
            try:
                require_finished(status)
            except FogError as error:
                raise _with_withheld_details(error, fleet) from None
        broker_name = fleet.broker.name
        broker_bytes = {name: dict(counter.bytes) for name, counter in fleet.traffic_counters.items()}
        stray_bytes = sum(counter.stray_bytes for counter in fleet.traffic_counters.values())
        data = summary_json(status, broker_name, agents)
        if notes := _with_withheld_notes(status, fleet).notes:
            data["notes"] = list(notes)
        data["total_s"] = round(time.monotonic() - started_at, 3)
        lines = ["", *summary_lines(status, details, ("broker", broker_name)), *broker_traffic_lines(broker_bytes)]
        if broker_bytes:
            data |= {"broker_bytes": broker_bytes, "stray_bytes": stray_bytes}
            lines.append(
                f"{stray_bytes} bytes of a site's own traffic (d2d, "
                "broadcasts within the site) were seen at another broker"
            )
        if web_server is not None:
            data["ui_link"] = web_server.link
            lines += ["", f"web page: {web_server.link}"]
        yield fleet, data, lines


def _with_withheld_notes(status: JobStatus, fleet: LocalFleet) -> JobStatus:
    """Return the status with the full notes that the agents kept private, in place of their redacted forms."""
    from fog_agent.shared.withheld_errors import read_withheld_errors

    sent_whole = tuple(note for note in status.notes or () if RUN_CHECK_HINT not in note)
    if len(sent_whole) == len(status.notes or ()):
        return status
    withheld = group_nodes_by_text(
        (node, record.error.removeprefix(NOTE_PREFIX))
        for node in fleet.tiers_and_sites()
        for record in read_withheld_errors(fleet.folder / node)
        if record.is_note and record.job == status.job
    )
    return replace(status, notes=(*withheld, *sent_whole))


def _with_withheld_details(error: FogError, fleet: LocalFleet) -> FogError:
    """Return the error with the details that the agents kept private, in place of the advice to look them up.

    An agent stores error texts that might reveal its data, and reports only that advice. The demo's agents run on this
    machine, and their folders are about to be deleted.
    """
    from fog_agent.shared.withheld_errors import read_withheld_errors

    details = dict.fromkeys(
        record.error
        for node in fleet.tiers_and_sites()
        for record in read_withheld_errors(fleet.folder / node)
        if not record.is_note
    )
    if RUN_CHECK_HINT not in str(error) or not details:
        return error
    message = str(error).replace(f"; {RUN_CHECK_HINT}", "")
    return type(error)(f"{message}; in full: {'; '.join(details)}")


@contextlib.contextmanager
def _serve_web_page(session: Session, fleet: LocalFleet, user: str, write: bool) -> Iterator[WebServer]:
    """Serve the web page of the fleet, whose name is `fleet.fleet`. With `write`, the page may also make changes."""
    from fogctl.web.gateway import ClientPool
    from fogctl.web.operations import About

    with (
        contextlib.closing(ClientPool(fleet.client)) as pool,
        start_web_server(session, pool, About(fleet.fleet, user, write)) as server,
    ):
        session.out.note(f"web page: {server.link}")
        yield server


def check_node_selection(spec: dict[str, Any], node_locations: dict[str, tuple[str, str]]) -> None:
    """Raise ConfigError if the demo's fleet can never provide the nodes that the job asks for.

    `node_locations` maps each node to its tier and site.
    """
    nodes = spec["nodes"]
    names = nodes["select"]["names"]
    tiers = nodes["select"]["tier"]
    sites = nodes["select"]["site"]
    count = nodes["count"]
    available_text = ", ".join(f"{name} ({tier}, {site})" for name, (tier, site) in node_locations.items())
    if unknown := sorted(set(names) - node_locations.keys()):
        raise ConfigError(f"nodes.select.names: the demo has no {', '.join(unknown)}; it has {available_text}")
    matching_nodes = []
    for name, (tier, site) in node_locations.items():
        tier_matches = not tiers or tier in tiers
        site_matches = not sites or site in sites
        is_selected = name in names if names else tier_matches  # names take the place of tiers
        if is_selected and site_matches:
            matching_nodes.append(name)
    if not matching_nodes:
        raise ConfigError(f"nodes.select: the demo has no such node; it has {available_text}")
    if count is not None and count > len(matching_nodes):
        raise ConfigError(
            f"nodes.count: {count} nodes wanted, the demo has {len(matching_nodes)} that fit; pass --agents {count}"
        )


def broker_traffic_lines(bytes_by_broker: dict[str, dict[str, int]]) -> list[str]:
    """Return a table of the payload bytes that passed through each broker, or no lines for a single broker.

    It has a column for each plane, that is, each class of MQTT topics. `d2d` (device to device) is for messages within
    a site, `to` for those between sites or with the coordinator, `cast` for broadcasts, `node` for the nodes' presence,
    and `ctl` for fogctl's requests.
    """
    if len(bytes_by_broker) < 2:
        return []
    planes = ("d2d", "to", "cast", "node", "ctl")
    names = sorted(bytes_by_broker, key=lambda name: (name != "cloud", name))
    rows = [
        ("bytes through", *planes),
        *((name, *(format_bytes(bytes_by_broker[name].get(plane, 0)) for plane in planes)) for name in names),
    ]
    if len(rows) > MAX_TRAFFIC_ROWS:
        last_row = (f"… {len(rows) - TRUNCATED_TRAFFIC_ROWS} more", *("" for _ in planes))
        rows = [*rows[:TRUNCATED_TRAFFIC_ROWS], last_row]
    return ["", *align_columns(rows)]


def summary_json(status: JobStatus, broker: str, nodes: int) -> dict[str, Any]:
    """Build the output of `fogctl demo --json` and `fogctl sim --json` from a job's status. Its shape is stable.

    `status.headline` lists the job's primary metrics, and a round's `numbers` are its metrics. `counted` says how
    complete the round's costs are. Bytes go `up` and `down` between tiers, and `ideal` counts the tensors alone.
    `byte_parts` divides the bytes by purpose, and `step_bytes` are those of one training step. `sources` are the
    contributions of nodes that hold different features of the same examples. `own_models` are the nodes' personalised
    models, and `pairs` is a value for each pair of nodes, such as similarity.
    """
    # If the job reports an error bar, that is listed like one more metric.
    reported_metrics = names_with_error_bar((metric.name for metric in status.headline), status.metrics)
    cost_fields = ("wall_s", "bytes", "joules", "round_bytes", "round_joules", "counted")
    history = [
        {
            "round": round_summary.round,
            **{name: round_summary.numbers.get(name) for name in reported_metrics},
            **{name: getattr(round_summary, name) for name in cost_fields},
        }
        for round_summary in status.history
    ]
    status_json = reply_to_json(status)
    optional_keys = ("by_node", "own_models", "pairs", "class_metrics", "detection_metrics")
    # A Learner's metric may have the name `baseline`, and then keeps it.
    has_baseline = status.baseline and "baseline" not in reported_metrics
    return {
        "job": status.job,
        **{name: status.metrics.get(name) for name in reported_metrics},
        "rounds": status.round,
        "nodes": nodes,
        "wall_s": status.wall_s,
        "bytes": {plane: status_json["bytes"][plane] for plane in ("up", "down", "cast", "d2d", "ideal")},
        "byte_parts": status_json["byte_parts"],
        "step_bytes": status_json["step_bytes"],
        "energy_j": status_json["energy_j"],
        "sources": status_json["sources"],
        **{key: status_json[key] for key in optional_keys if status_json.get(key)},
        **({"baseline": status_json["baseline"]} if has_baseline else {}),
        "broker": broker,
        "history": history,
    }
