"""The command `fog-agent`, with the subcommands run, check, join, install, ledger and capture.

`run` builds and starts the daemon, which connects this machine to the coordinator over MQTT and starts a worker process
for each job. The other subcommands run once, for the machine's owner. The module uses argparse and late imports to keep
the daemon's memory small.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import secrets
import shlex
import sys
import time
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from fog_agent.daemon.certificate.renewer import prepare_for_renewal
from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.messaging import AgentMessaging
from fog_agent.daemon.node import privacy_ledgers
from fog_agent.daemon.node.agent_log import record_fatal_error, start_agent_log
from fog_agent.daemon.node.gauges import NodeSampler
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.daemon.service import Daemon, DaemonEvent
from fog_agent.daemon.supervisor import AgentLimits
from fog_agent.daemon.worker_processes import WorkerProcesses
from fog_agent.shared import hardware_probes
from fog_agent.shared.config import AgentConfig, datasets, load_config, state_dir
from fog_agent.shared.disk_id import ensure_disk_id
from fog_common.cli import error_exit, json_envelope, standard_streams
from fog_common.compat.version import version
from fog_common.errors import ConfigError, FogError
from fog_common.system.guarded_calls import DAEMON_WAIT_S
from fog_common.system.inbox import Inbox, stop_on_signals
from fog_common.system.logs import log_to_stderr
from fog_common.wire import topics
from fog_common.wire.control.messages import Profile

log = logging.getLogger(__name__)


def run(config: AgentConfig, config_warnings: Sequence[str] = ()) -> int:
    """Run the daemon until SIGTERM, and return its exit code.

    `AgentCore` makes the decisions, `AgentMessaging` encodes its messages, and `Daemon` does the I/O.
    """
    log_to_stderr(config.log_level, f"agent {config.node}")
    from fog_common.bus.mqtt import MqttBus

    privacy_ledgers.check_budgets(config)
    inbox: Inbox[DaemonEvent] = Inbox()
    stop_on_signals(inbox.put)  # before any process starts that a signal would leave behind
    state_folder = StateDir(state_dir(config))
    start_agent_log(config, state_folder.folder)
    for text in config_warnings:
        log.warning("%s", text)
    config = prepare_for_renewal(config, state_folder.folder)
    dataset_paths = datasets(config)
    disk_id = ensure_disk_id(state_folder.folder)
    sampler = NodeSampler.from_config(config, state_folder.folder, DAEMON_WAIT_S)

    def measure_profile() -> Profile:
        """Describe this node's hardware and data sets. `meter.source` says whether energy is measured or modelled."""
        profile = hardware_probes.measure_profile(
            config, state_folder.folder, dataset_paths, sampler.meter.source, battery=sampler.battery()
        )
        return replace(profile, disk_id=disk_id or msgspec.UNSET)

    nonce = secrets.token_hex(6)  # tells this process apart from other runs of the agent
    limits = AgentLimits(
        heartbeat_s=config.heartbeat_s,
        metered=config.link == "metered",  # paid by the byte
        max_workers=config.max_workers,
        memory_mb=config.memory_mb,
        drain_s=config.drain_s,  # the wait after SIGTERM for the coordinator to move this node's tasks
        stop_s=config.stop_s,  # the wait for a worker to exit before it is killed
        probe_bytes=config.link_probe_kb * 1024,
        chunk_bytes=config.chunk_bytes,
        policy=config.policy,  # what the node's owner allows
        # A node with a certificate takes only sealed jobs, unless its owner opts out.
        sealed_only=config.identity is not None and not config.broker.insecure,
    )
    core = AgentCore(
        config.node,
        nonce,
        measure_profile(),
        limits,
        state_folder.read_incarnations(),  # for each job, the start number of its last worker
        seed=secrets.randbits(32),
        now=time.monotonic(),
        submitted=state_folder.submission_times,  # tells apart jobs that have the same name
        files=state_folder.open_file_store,
    )
    messaging = AgentMessaging(config.fleet, core)
    if config.metrics_port:
        from fog_agent.daemon.metrics_page import serve_metrics

        serve_metrics(config, core)
    daemon = Daemon(
        config,
        core=core,
        messaging=messaging,
        inbox=inbox,
        bus=MqttBus(
            config.broker,
            f"{config.node}_agent",
            inbox.put,
            will=messaging.last_will,
            # If two agents connect under this name, they find out on this topic, and the older one gives way.
            claim_topic=topics.connection_claim(config.fleet, config.node),
        ),
        state_dir=state_folder,
        workers=WorkerProcesses(config, state_folder.folder, dataset_paths, inbox.put),
        sampler=sampler,
        measure_profile=measure_profile,
    )
    return daemon.run()


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line, and return the exit code.

    The code is 0 for success, 1 for a fault of the agent, 2 for a bad configuration or command line, 3 if the broker is
    unreachable, and 4 for a refusal, such as a state folder that is in use.
    """
    standard_streams.ensure_usable()
    raw_arguments = sys.argv[1:] if argv is None else list(argv)
    try:
        arguments = _build_parser().parse_args(raw_arguments)
        if arguments.command == "run":
            with warnings.catch_warnings(record=True) as caught:  # the log begins only once the file is read
                config = load_config(arguments.config)
            return run(config, [str(warning.message) for warning in caught])
        if arguments.command == "check":
            from fog_agent.commands.check import check

            pin_folder = str(state_dir(_read_service_config(arguments)))
            return check(load_config(arguments.config), arguments.json, arguments.pictures, pin_folder)
        if arguments.command == "ledger":
            return _run_ledger_command(arguments)
        if arguments.command == "capture":
            return _run_capture_command(arguments)
        if arguments.command == "join":
            return _run_join_command(arguments)
        from fog_agent.commands.install import install

        return install(
            arguments.config, prefix=arguments.prefix, start=not arguments.no_start, print_only=arguments.print
        )
    except Exception as error:
        record_fatal_error(error)
        return error_exit.report_error(error, raw_arguments, "fog-agent", "fog-agent")


def _read_service_config(arguments: argparse.Namespace) -> AgentConfig:
    """Read the configuration. If it is the installed service's, use that service's state folder."""
    from fog_common.system.systemd_units import CONFIG_DIR

    config = load_config(arguments.config)
    if not config.state_dir and arguments.config.resolve() == Path("/") / CONFIG_DIR / "agent.yaml":
        config = replace(config, state_dir="/var/lib/foglearn-agent")  # the unit's StateDirectory
    return config


def _run_capture_command(arguments: argparse.Namespace) -> int:
    """List, label or erase the inference requests that this node has stored as examples."""
    from fog_agent.commands.capture import run_capture

    data, lines = run_capture(state_dir(_read_service_config(arguments)), arguments)
    with contextlib.suppress(BrokenPipeError):  # the reader may stop early, as `| head` does
        output = json_envelope.success_json(msgspec.to_builtins(data)) if arguments.json else "\n".join(lines)
        print(output)  # noqa: T201
    return 0


def _run_ledger_command(arguments: argparse.Namespace) -> int:
    """Create and show the ledgers, which record how much of each data set's differential privacy budget is spent."""
    config = _read_service_config(arguments)
    privacy_ledgers.create(config, arguments.create)
    states = privacy_ledgers.PrivacyLedgerReader(config, state_dir(config)).states()
    if problems := [state.problem for state in states if state.problem]:
        raise ConfigError("; ".join(problems))
    lines = [f"privacy ledgers in {state_dir(config) / 'ledgers'}:"]
    lines += [f"  {state.text}" for state in states] or ["  none"]
    if arguments.json:
        print(json_envelope.success_json({"ledgers": msgspec.to_builtins(states)}))  # noqa: T201
    else:
        print("\n".join(lines))  # noqa: T201
    return 0


def _run_join_command(arguments: argparse.Namespace) -> int:
    """Enrol this node with the one-line token that an operator got from `fogctl`, the fleet's command-line client."""
    from fog_agent.commands import install
    from fog_agent.commands.join import join
    from fog_common.identity.enrolment_token import parse_enrolment_token
    from fog_common.system.systemd_units import CONFIG_DIR

    prefix = arguments.prefix
    path = arguments.config or prefix / CONFIG_DIR / "agent.yaml"
    token = parse_enrolment_token(sys.stdin.readline() if arguments.line == "-" else arguments.line)
    answer = join(token, path, arguments.keep_broker, prefix if arguments.install else None, arguments.alarms_for)
    print(  # noqa: T201
        f"{token.node} has joined fleet {token.fleet}: tier {answer.tier}, site {answer.site}; wrote {path}", flush=True
    )
    if arguments.alarms_for:
        print(  # noqa: T201
            f"the node now reports its alarms, and shows their readings and photos, its cameras' pictures, its events "
            f"and any captured examples to {', '.join(arguments.alarms_for)}; "
            "`policy.alarms` and `policy.capture.labellers` in that file allow this",
            flush=True,
        )
    if answer.insecure:
        print("the fleet does not seal its jobs, so the file says `insecure: true`")  # noqa: T201
    if not arguments.install:
        print(f"next: fog-agent run --config {shlex.quote(str(path))}")  # noqa: T201
        return 0
    try:
        return install.install(path, prefix=prefix, start=not arguments.no_start)
    except FogError as error:
        raise type(error)(
            f"{error}; the node has joined, so continue with `fog-agent install --config {shlex.quote(str(path))}`"
        ) from None


class _Parser(argparse.ArgumentParser):
    """A parser that raises ConfigError instead of exiting, so that usage errors are reported like all others."""

    def error(self, message: str) -> NoReturn:
        raise ConfigError(f"{message}; see `{self.prog} --help`")


def _build_parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="fog-agent",
        description=(
            "The agent of a node. It announces the node to the coordinator, "
            "and runs and supervises a worker for each job."
        ),
    )
    parser.add_argument(
        "--version", action="version", version=f"fog-agent {version()}", help="Show the version and exit."
    )
    commands: Any = parser.add_subparsers(
        dest="command", required=True, metavar="run | check | join | install | ledger | capture"
    )
    descriptions = {
        "run": "Run the agent in the foreground until SIGTERM.",
        "check": (
            "Check the configuration, the state folder, the data sets, torch, the cameras and sensors, "
            "and access to the brokers."
        ),
        "join": (
            "Join a fleet with a line from `fogctl enroll`: create this node's key, get its certificate, "
            "and write the configuration."
        ),
        "install": "Install the systemd unit, the configuration and its keys, then enable and start the service.",
        "ledger": "Show how much privacy each data set has spent, or begin the ledger that a budget needs.",
        "capture": "List, label or erase the examples that this node has kept of a served model's requests.",
    }
    for name, text in descriptions.items():
        command = commands.add_parser(name, help=text, description=text)
        if name == "join":
            command.add_argument(
                "line",
                metavar="LINE",
                help=(
                    "A line printed by `fogctl enroll`. Other users can see arguments in the process list, "
                    "so `-` reads it from standard input."
                ),
            )
            command.add_argument(
                "--config",
                type=Path,
                metavar="FILE",
                help="Configuration file to create or complete (default: /etc/foglearn/agent.yaml).",
            )
            command.add_argument(
                "--alarms-for",
                action="append",
                default=[],
                metavar="OPERATOR",
                help=(
                    "Let this node report its alarms (`policy.alarms`), and show readings and pictures to this "
                    "operator (`policy.capture.labellers`). Repeatable."
                ),
            )
            command.add_argument(
                "--keep-broker",
                action="store_true",
                help=(
                    "Enrol at the broker and as the user that the configuration file already names, "
                    "and keep these settings."
                ),
            )
            command.add_argument(
                "--install",
                action="store_true",
                help="Also install and start the service, as `fog-agent install` does.",
            )
        else:
            command.add_argument(
                "--config",
                required=True,
                type=Path,
                metavar="FILE",
                help="The agent's configuration file; see `fogctl docs agent`.",
            )
        command.add_argument("--debug", action="store_true", help="Show a traceback for errors.")
        if name == "check":
            command.add_argument(
                "--pictures",
                type=Path,
                metavar="FOLDER",
                help="Save a picture of each camera in this folder, with its region and a scale drawn in.",
            )
        if name == "ledger":
            command.add_argument(
                "--create",
                action="append",
                default=[],
                metavar="DATA",
                help="Begin an empty ledger for this data set, unless it has one.",
            )
        if name == "capture":
            command.add_argument(
                "model",
                nargs="?",
                metavar="MODEL",
                help="List this model's examples (default: one line for each model).",
            )
            action = command.add_mutually_exclusive_group()
            action.add_argument(
                "--labels",
                type=Path,
                metavar="FILE",
                help="Store the labels of a table with the columns `id` and `label`.",
            )
            action.add_argument(
                "--erase",
                action="append",
                metavar="ID",
                help="Erase the examples with this key or request id. Repeatable.",
            )
            action.add_argument(
                "--erase-all", action="store_true", help="Erase all of the model's examples and labels."
            )
            command.add_argument("--replace", action="store_true", help="With --labels, correct earlier labels.")
        if name in ("check", "ledger", "capture"):
            command.add_argument("--json", action="store_true", help="Print the result as JSON on standard output.")
        if name in ("join", "install"):
            command.add_argument(
                "--prefix", type=Path, default=Path("/"), help="Write the files below this root directory (default: /)."
            )
            command.add_argument(
                "--no-start", action="store_true", help="Write the files, but do not enable or start the service."
            )
        if name == "install":
            command.add_argument(
                "--print", action="store_true", help="Print what would be written, and change nothing."
            )
    return parser


if __name__ == "__main__":
    raise SystemExit(main())
