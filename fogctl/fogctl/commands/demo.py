"""`fogctl demo` starts a fleet with a real broker on this machine, trains a model on it, and can stay for more.

`fogctl sim` reuses the functions that summarise a run.
"""

from __future__ import annotations

import contextlib
import math
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from fog_common.cli.extras import require_extra
from fog_common.disclosure import RUN_CHECK_HINT
from fog_common.errors import ConfigError, FogError
from fog_common.privacy.error_bar import names_with_error_bar
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.data.notes import NOTE_PREFIX
from fog_common.wire.text import group_nodes_by_text, path_argument
from fog_learning.job.pretrained import is_numpy_model
from fogctl.commands.serving import COMMAND_NAME
from fogctl.commands.ui import WriteOption, require_web_packages, start_web_server
from fogctl.jobfile import AllowModelOption, NameOption, SetOption, read_job_spec
from fogctl.session import Session, option, switch
from fogctl.show.output import Output, align_columns, format_bytes, write_note
from fogctl.stopping import interrupt_on_signals
from foglearn.bundled_files import examples_folder
from foglearn.demo.state_folder import holds_verdicts_or_labels, open_state_folder
from foglearn.job_polling import require_finished
from foglearn.settings import Settings

if TYPE_CHECKING:
    from fog_learning.job.sections import Nodes
    from fogctl.web.server import WebServer
    from foglearn.fleet.local_fleet import LocalFleet

DEFAULT_JOB_FILE: Final = examples_folder() / "digits.yaml"
DEFAULT_SITES_JOB_FILE: Final = examples_folder() / "fog.yaml"
"""The default job with --sites."""
DEFAULT_NODE_COUNT: Final = 4
MAX_TRAFFIC_ROWS: Final = 14
"""The most rows of the table of broker traffic, including its header."""
TRUNCATED_TRAFFIC_ROWS: Final = 12
"""The rows that are kept of a longer table."""


def demo(
    session: Session,
    data_paths: list[str] | None = option(
        None,
        "Give your own folder or file to the nodes, for `fogctl train`. Repeatable. Implies --stay.",
        "[NAME=]PATH",
        flag="--data",
    ),
    state: Path | None = option(
        None, "Keep models, labels and jobs in this folder, and go on with them next time. Implies --stay.", "DIR"
    ),
    job: Path | None = option(None, "Job file (default: the job in examples/digits.yaml).", "FILE"),
    name: NameOption = None,
    sets: SetOption = None,
    nodes: int | None = option(
        None, "Number of nodes with data (default: as many as the job names, otherwise 4).", min=1, max=64
    ),
    seed: int | None = option(None, "Override the job's seed."),
    sites: int = option(0, "Number of sites. Each has its own broker, bridged to the cloud's.", min=0, max=16),
    sensor: bool = switch(
        "Show the way from a sensor to an alarm, without torch: watch made-up pumps, correct an alarm, "
        "and clog one. With --state, only start a fleet for a sensor of your own."
    ),
    unequal: bool = switch("Slow down one agent, and give another a bad link."),
    broker: str = option(
        "auto", "Broker to start: mosquitto, embedded, or auto (mosquitto if it is installed and starts)."
    ),
    details: bool = switch("Show the costs in full: time, bytes and energy, measured and predicted."),
    out: Path | None = option(None, "Write the result to this folder, as `fogctl job result` does.", "DIR"),
    keep: bool = switch("Keep the temporary folder with the state, the logs and the result."),
    stay: bool = switch("Keep the fleet running until Ctrl-C, so that you can try other commands on it."),
    ui: bool = switch("Show the fleet in a browser while it trains. Implies --stay."),
    write: WriteOption = False,
    allow_model: AllowModelOption = None,
    notify: list[str] | None = option(
        None, "Send alarms there, such as ntfys://HOST/TOPIC; see `fogctl docs notifications`.", "URL"
    ),
) -> None:
    """Try foglearn on this machine, with several nodes and a real MQTT broker."""
    from fog_agent.shared.config import require_utf8_path
    from fog_learning.core.registry import method_of
    from fog_learning.validation.job_reader import job_from
    from fogctl import staying_demo
    from fogctl.show.result_files import result_file_lines
    from foglearn.demo.own_data import node_count_of, parse_data_options
    from foglearn.result import check_folder, fetch_result

    if broker not in {"auto", "mosquitto", "embedded"}:
        raise ConfigError(f"--broker: expected auto, mosquitto or embedded, got {broker!r}")
    if write and not ui:
        raise ConfigError("--write is for the web page; add --ui")
    job_options = {"--job": job, "--name": name, "--set": sets, "--out": out, "--details": details}
    network_options = {"--sites": sites, "--unequal": unequal}
    if sensor:
        fleet_options = {"--nodes": nodes, "--data": data_paths}
        other_options = job_options | fleet_options | network_options | {"--allow-model": allow_model}
        _refuse_options("--sensor has its own fleet and job", other_options)
        require_extra("sensor-demo", "sqlalchemy", "pyarrow", "onnx", "onnxruntime", purpose="the demo")
    if state is not None:
        _refuse_options("--state keeps a fleet with one plain broker", network_options)
    if notify:
        require_extra("notify", "apprise", purpose="--notify")
    if ui:
        require_web_packages()
    check_folder((out or Path()).expanduser())
    own_paths = parse_data_options(data_paths or ())
    stays = stay or ui or bool(own_paths) or state is not None

    with interrupt_on_signals(), contextlib.ExitStack() as stack:
        if state is None:
            require_utf8_path(tempfile.gettempdir(), "TMPDIR")
            folder = Path(tempfile.mkdtemp(prefix="foglearn-demo-"))
            if not keep:
                stack.callback(_clear_up, folder, stays, is_story=sensor)
        else:
            folder = require_utf8_path(state.expanduser().absolute(), "--state")
        earlier = stack.enter_context(open_state_folder(folder))
        if sensor and state is None:
            _run_sensor_demo(
                session, folder, broker, seed or 0, notify or (), keep=keep, stay=stays, ui=ui, write=write
            )
            return

        spec = None
        # A fleet that stays is of use without the digits, which need torch.
        skips_digits = sensor or (stays and find_spec("torch") is None and not any(job_options.values()))
        if job is not None or not (own_paths or earlier.datasets or skips_digits):
            default_job = DEFAULT_SITES_JOB_FILE if sites else DEFAULT_JOB_FILE
            spec = _read_job(session, job or default_job, name, sets, seed)
        else:
            _refuse_options("with --data or an earlier --state, the demo trains only a --job", job_options)
            require_extra("sensor-demo", "sqlalchemy", "numpy", purpose="the demo")
        wanted_count = nodes or (spec and spec["nodes"]["count"]) or node_count_of(list(own_paths.values()))
        node_count = max(wanted_count or 0, len(earlier.datasets)) or (1 if sensor else DEFAULT_NODE_COUNT)
        fleet = _describe_fleet(
            session, folder, node_count, broker, sites, unequal, allow_model or (), earlier.port, stays, notify or ()
        )
        if spec is not None:
            _check_job_fits(spec, fleet)
        datasets = staying_demo.datasets_by_node(fleet, earlier, own_paths)

        started_at = time.monotonic()
        stack.enter_context(fleet)
        if stays:
            staying_demo.start_agents(fleet, datasets)
        _wait_until_ready(session.out, fleet, unequal)
        if stays:
            staying_demo.outlive_agents(fleet, session.out)
        web_server = stack.enter_context(_serve_web_page(session, fleet, Settings().user, write)) if ui else None

        if spec is None:
            data: dict[str, Any] = {"nodes": node_count}
            lines = staying_demo.dataset_lines(datasets)
            next_commands = [f"fogctl train {dataset}" for dataset in own_paths] or ["fogctl status"]
            if sensor and not earlier.datasets:
                next_commands = ["fogctl watch pumps --events plant --learn 5m"]
        else:
            data, lines = _train(session.out, fleet, spec, details)
            data["total_s"] = round(time.monotonic() - started_at, 3)
            gives_model = method_of(job_from(spec)).gives_model
            serve_command = f"fogctl {COMMAND_NAME} {spec['name']} --on tier=edge"
            next_commands = [serve_command if gives_model else f"fogctl job result {data['job']}"]
        if web_server is not None:
            data["ui_link"] = web_server.link
            lines += ["", f"web page: {web_server.link}"]
        if out is not None:
            with fleet.client_without_timeout(session.out.note) as client:
                data["result"] = fetch_result(client, data["job"], out.expanduser())
            lines += result_file_lines(data["result"])
        if keep:
            lines.append(f"kept in {folder}")
        if not stays:
            lines += ["", "Next, with your own photos or table: `fogctl demo --data PATH`"]
        else:

            def show_welcome() -> None:
                session.out.result({**data, "broker_address": fleet.broker_config.address_text}, lines)
                if not session.out.json:
                    welcome = staying_demo.welcome_lines(fleet, next_commands, keeps_state=state is not None)
                    session.out.result(None, ["", *welcome], wrap=False)

            with contextlib.suppress(KeyboardInterrupt):
                staying_demo.show_events_for_ever(fleet, session.out, show_welcome)
            return
    session.out.result(data, lines)


def _clear_up(folder: Path, has_stayed: bool, is_story: bool) -> None:
    if has_stayed and holds_verdicts_or_labels(folder, own_verdicts=int(is_story)):
        write_note(f"Your verdicts and labels are kept in {folder}, which the system may empty. To go on with them:")
        write_note(f"  mv {path_argument(folder)} . && fogctl demo --state {path_argument(folder.name)}")
    else:
        shutil.rmtree(folder, ignore_errors=True)


def _refuse_options(reason: str, values: dict[str, Any]) -> None:
    if given := [flag for flag, value in values.items() if value]:
        raise ConfigError(f"{reason}; leave out {', '.join(given)}")


def _read_job(
    session: Session, file: Path, name: str | None, sets: list[str] | None, seed: int | None
) -> dict[str, Any]:
    from foglearn.jobfile import refuse_registry_models, without_labels

    session.allow_plugin_methods()
    spec = read_job_spec(file, name=name, overrides=sets, seed=seed)
    spec = without_labels(spec)  # the demo's nodes have no labels by which a job could select them
    refuse_registry_models(spec)
    needs_torch = not (spec.get("learner") or is_numpy_model(spec["model"]))
    require_extra("demo", "sqlalchemy", "torch" if needs_torch else "numpy", purpose="the demo without --sensor")
    return spec


def _run_sensor_demo(
    session: Session,
    folder: Path,
    broker: str,
    seed: int,
    notify: Sequence[str],
    *,
    keep: bool,
    stay: bool,
    ui: bool,
    write: bool,
) -> None:
    """Tell the story of --sensor and print its summary. With `stay`, go on showing events until a signal arrives."""
    from fogctl.sensor_demo import start_sensor_demo
    from fogctl.staying_demo import outlive_agents

    with (
        start_sensor_demo(folder, broker, seed, notify, session.out) as story,
        _serve_web_page(session, story.fleet, Settings().user, write) if ui else contextlib.nullcontext() as web_server,
    ):
        data = story.tell_story()
        rows = [
            ("new speed learned", f"{data['corrected_after_s']} s after the verdict"),
            ("alarm", f"{data['alarm_after_s']} s after the fault"),
            ("normal again", f"{data['normal_after_s']} s after the repair"),
            ("status silent", f"{data['silence_after_s']} s after the last reading"),
            ("other alarms", str(data["false_alarms"])),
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
        outlive_agents(story.fleet, session.out)
        data["broker_address"] = story.fleet.broker_config.address_text
        data["plant_address"] = f"{story.plant_broker.host}:{story.plant_broker.port}"
        lines += [
            "",
            "the fleet and the pumps run until Ctrl-C, and events appear here; in another terminal:",
            f"  export FOGLEARN_BROKER={data['broker_address']}",
            f"  export PLANT_PORT={story.plant_broker.port}",
            f"  {story.mode_command('pump-1', 'fault')}    # or normal, fast or silent",
        ]
        with contextlib.suppress(KeyboardInterrupt):
            session.out.result(data, lines, wrap=False)
            while True:
                story.show_next_message()


def _describe_fleet(
    session: Session,
    folder: Path,
    node_count: int,
    broker: str,
    sites: int,
    unequal: bool,
    allow_models: Sequence[str],
    port: int,
    stays: bool,
    notify: Sequence[str],
) -> LocalFleet:
    """Return the fleet, not yet started. One that `stays` leaves it to the caller to start the agents."""
    from foglearn.demo.unequal_fleet import UnequalFleet
    from foglearn.fleet.local_fleet import LocalFleet

    if sites > node_count or (sites and broker == "embedded"):
        raise ConfigError(
            f"--sites {sites}: at least one agent for each, "
            "and mosquitto as the broker (the embedded one does not support bridges)"
        )
    if unequal and node_count < 3:
        raise ConfigError(f"--unequal: expected 3 agents or more, got {node_count}")
    method_options = {"methods": list(session.methods())}
    return (UnequalFleet if unequal else LocalFleet)(
        folder,
        node_count,
        broker=broker,
        port=port,
        sites=sites,
        start_agents=not stays,
        agent_options=method_options | {"allow_models": list(allow_models)},
        coordinator_options=method_options | {"notify": list(notify)},
    )


def _check_job_fits(spec: dict[str, Any], fleet: LocalFleet) -> None:
    from fog_learning.models.groups import check_groups_match_fleet
    from fog_learning.validation.job_reader import job_from

    job = job_from(spec)
    check_node_selection(job.nodes, fleet.tiers_and_sites())
    check_groups_match_fleet(job, fleet.tiers_and_sites())


def _wait_until_ready(out: Output, fleet: LocalFleet, unequal: bool) -> None:
    """Say what the fleet consists of, and wait until all of its nodes are online."""
    from foglearn.demo.unequal_fleet import DESCRIPTION

    assert fleet.broker is not None
    if fleet.broker.fallback_notice:
        out.note(fleet.broker.fallback_notice)
    agent_count = len(fleet.agents)
    out.note(f"broker {fleet.broker.name}; coordinator; 1 cloud agent, {agent_count} agents; {fleet.metrics_url}")
    if unequal:
        out.note(DESCRIPTION)
    for site, site_broker in fleet.site_brokers.items():
        site_agents = ", ".join(name for name in fleet.agents if fleet.site_of(name) == site)
        out.note(f"{site}: broker {site_broker.name}, bridged to it; {site_agents}")
    with fleet.client_without_timeout(out.note) as client:
        fleet.wait_for_nodes(client, agent_count + 1, math.inf, out.note)


def _train(out: Output, fleet: LocalFleet, spec: dict[str, Any], details: bool) -> tuple[dict[str, Any], list[str]]:
    """Run a job to its end, and return the data for --json and the lines of the summary.

    Raises JobFailed with the reason if the job fails.
    """
    from fog_learning.job.base_weights import with_local_weights
    from fogctl.show.summary import training_summary_lines
    from fogctl.watching import follow_job
    from foglearn.submission import submit

    with fleet.client_without_timeout(out.note) as client:
        name = submit(client, with_local_weights(spec), log=out.note).job
        status = follow_job(client, name, out, amend=lambda status: _with_withheld_notes(status, fleet))
    try:
        require_finished(status)
    except FogError as error:
        raise _with_withheld_details(error, fleet) from None
    assert fleet.broker is not None
    broker_name = fleet.broker.name
    traffic = fleet.traffic()
    data = summary_json(status, broker_name, len(fleet.agents))
    if status.report:
        data.setdefault("report", reply_to_json(status.report))  # a Learner's metric may have this name
    if notes := _with_withheld_notes(status, fleet).notes:
        data["notes"] = list(notes)
    summary = training_summary_lines(status, details, next_command="", extra_rows=[("broker", broker_name)])
    lines = ["", *summary, *broker_traffic_lines(traffic["broker_bytes"])]
    if fleet.traffic_counters:
        data |= traffic
        lines.append(
            f"{traffic['stray_bytes']} bytes of a site's own traffic (d2d, broadcasts within the site) "
            "were seen at another broker"
        )
    return data, lines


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


def check_node_selection(nodes: Nodes, node_locations: dict[str, tuple[str, str]]) -> None:
    """Raise ConfigError if the demo's fleet can never provide the nodes that the job asks for.

    `node_locations` maps each node to its tier and site.
    """
    count = nodes.count
    available_text = ", ".join(f"{name} ({tier}, {site})" for name, (tier, site) in node_locations.items())
    if unknown := sorted(set(nodes.select.names) - node_locations.keys()):
        raise ConfigError(f"nodes.select.names: the demo has no {', '.join(unknown)}; it has {available_text}")
    matching_nodes = [
        name for name, (tier, site) in node_locations.items() if nodes.select.admits(name, tier, site, {})
    ]
    if not matching_nodes:
        raise ConfigError(f"nodes.select: the demo has no such node; it has {available_text}")
    if count is not None and count > len(matching_nodes):
        raise ConfigError(
            f"nodes.count: {count} nodes wanted, the demo has {len(matching_nodes)} that fit; pass --nodes {count}"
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

    Bytes go `up` and `down` between tiers, and `ideal` counts the tensors alone. `byte_parts` divides the bytes by
    purpose, and `step_bytes` are those of one training step. `sources` are the contributions of nodes that hold
    different features of the same examples. `own_models` are the nodes' personalised models, and `pairs` is a value for
    each pair of nodes, such as similarity.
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
        **{key: status_json[key] for key in ("byte_parts", "step_bytes", "energy_j", "sources")},
        **{key: status_json[key] for key in optional_keys if status_json.get(key)},
        **({"baseline": status_json["baseline"]} if has_baseline else {}),
        "broker": broker,
        "history": history,
    }
