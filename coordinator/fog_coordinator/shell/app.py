"""The command line `fog-coordinator run | check | install | backup | restore | migrate`.

Results and models lie in the state folder, and optionally in a store that a standby can read too.

Each command imports the modules that need SQLAlchemy itself, so that `--help` works without it and an error can name
the missing pip extra.
"""

from __future__ import annotations

import fcntl
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from msgspec.structs import asdict, replace

from fog_common.bus.address import parse_address
from fog_common.bus.tls import check_plain_text, tls_context
from fog_common.cli import error_exit, json_envelope, standard_streams
from fog_common.cli.conversions import LightCommand, LightGroup
from fog_common.cli.extras import require_extra
from fog_common.compat.version import version
from fog_common.errors import ConfigError, Refused, explain_os_error
from fog_common.ids import validate_id
from fog_common.system.inbox import stop_on_signals
from fog_common.system.logs import log_to_stderr
from fog_coordinator.shell.config import CoordinatorConfig, load_config, state_dir
from fog_coordinator.shell.message_sender import MessageSender
from fog_coordinator.shell.object_store import describe_store_error, open_store
from fog_coordinator.state.credentials import Credentials
from fog_learning.core.registry import METHODS

SERVICE_CONFIG: Final = Path("/etc/foglearn/coordinator.yaml")
SERVICE_STATE: Final = Path("/var/lib/foglearn-coordinator")

app = typer.Typer(
    cls=LightGroup,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    help=(
        "The coordinator of a foglearn fleet. It places the tasks of jobs on nodes, "
        "keeps results and models, and answers fogctl."
    ),
)
# These paths are strings, because typer would load pydantic into the service to make a Path.
File = Annotated[
    str | None,
    typer.Option("--config", metavar="FILE", help="Configuration file. Without it, every key has its default."),
]
Broker = Annotated[
    str | None,
    typer.Option("--broker", metavar="HOST[:PORT]", help="Override the broker's address in the configuration."),
]
Fleet = Annotated[str | None, typer.Option("--fleet", help="Override `fleet` in the configuration.")]
Folder = Annotated[
    str | None, typer.Option("--state-dir", metavar="DIR", help="Override `state_dir` in the configuration.")
]
InstalledFile = Annotated[
    Path | None, typer.Option(metavar="FILE", help=f"Configuration file (default: {SERVICE_CONFIG} if it exists).")
]
Json = Annotated[bool, typer.Option("--json", help="Print the result as JSON on standard output.")]
Debug = Annotated[bool, typer.Option("--debug", help="Show a traceback for errors, and log in more detail.")]


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"fog-coordinator {version()}")
        raise typer.Exit


@app.callback()
def _options(
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Options before the command."""


@app.command(cls=LightCommand)
def run(
    config: File = None,
    broker: Broker = None,
    fleet: Fleet = None,
    state: Folder = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Run the coordinator in the foreground until SIGTERM.

    Running jobs continue while the coordinator is down, and it takes them over again when it starts.
    If another coordinator leads with the same journal in PostgreSQL, this one stands by.
    """
    raise typer.Exit(serve(_load_settings(config, broker, fleet, state, debug)))


@app.command(cls=LightCommand)
def check(
    config: File = None,
    broker: Broker = None,
    fleet: Fleet = None,
    state: Folder = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Check the configuration, the journal and the store, without connecting to the broker.

    Exit codes: 0 ok, 2 bad configuration, 4 another coordinator uses the state folder.
    """
    settings = _load_settings(config, broker, fleet, state, debug)
    METHODS.allow(settings.methods)
    _load_credentials(settings)
    MessageSender(settings.notify)  # only to check the addresses
    check_plain_text(settings.broker)  # refuses a remote broker without TLS, unless `insecure` is set
    tls_context(settings.broker)  # only to check that the TLS files can be loaded
    folder = state_dir(settings)
    with _lock_folder(folder):
        rows = _check_and_count_rows(settings, folder)
    address, nodes, jobs = settings.broker.address_text, rows["nodes"], rows["jobs"]
    _echo(
        json,
        {"fleet": settings.fleet, "broker": address, "state_dir": str(folder), "nodes": nodes, "jobs": jobs},
        f"ok: fleet {settings.fleet}, broker {address}, state in {folder}",
        f"    {nodes} nodes, {jobs} jobs in the journal",
    )
    raise typer.Exit(0)


@app.command(cls=LightCommand)
def install(
    config: Annotated[
        Path,
        typer.Option(metavar="FILE", help="Configuration file. The files that it names must be in the same folder."),
    ],
    prefix: Annotated[Path, typer.Option(metavar="DIR", help="Write the files below this root directory.")] = Path("/"),
    no_start: Annotated[
        bool, typer.Option("--no-start", help="Write the files, but do not enable or start the service.")
    ] = False,
    show: Annotated[bool, typer.Option("--print", help="Print what would be written, and change nothing.")] = False,
    debug: Debug = False,
) -> None:
    """Install the systemd unit, the configuration and its keys, then enable and start the service."""
    from fog_coordinator.shell.install import UNIT, plan_service_files

    require_extra("coordinator", "sqlalchemy", purpose="the service")
    files = plan_service_files(config, prefix)
    _load_credentials(load_config(config))
    typer.echo(UNIT.install(files, prefix, not no_start, show))


@app.command(cls=LightCommand)
def backup(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The new archive, such as fleet.tgz.")],
    config: InstalledFile = None,
    state: Folder = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Write the journal, results, registry, configuration and keys to one file. The coordinator may keep running."""
    from fog_coordinator.shell.backup import back_up

    settings, config, folder = _installed_settings(config, state, debug)
    manifest = back_up(file, settings, config, folder)
    data = {"file": str(file), "size_bytes": file.stat().st_size, **asdict(manifest)}
    if config:
        hint = "keep it secret, and on another machine"
    else:
        hint = "it lacks the configuration and its keys; pass --config to include them"
    _echo(json, data, f"wrote {file}, {manifest.summary}", hint)


@app.command(cls=LightCommand)
def restore(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="An archive of `fog-coordinator backup`.")],
    config_dir: Annotated[
        Path, typer.Option(metavar="DIR", help="Folder for the configuration and the keys.")
    ] = SERVICE_CONFIG.parent,
    state: Annotated[
        Path, typer.Option("--state-dir", metavar="DIR", help="Folder for the state. It must hold no journal.")
    ] = SERVICE_STATE,
    state_only: Annotated[
        bool, typer.Option("--state-only", help="Keep this machine's configuration and keys.")
    ] = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Restore a backup. It overwrites nothing, and starts no service.

    Exit codes: 0 ok, 2 the file is missing or damaged, 4 a coordinator uses the folder or a file would be overwritten.
    """
    from fog_coordinator.shell import restore as restoring

    folder = None if state_only else config_dir
    with _lock_folder(state.resolve()):
        manifest = restoring.restore(file, state, folder)
    steps = restoring.remaining_steps(manifest, state, folder)
    _echo(
        json,
        {**asdict(manifest), "state_dir": str(state), "steps": steps},
        f"restored {manifest.summary}",
        f"state in {state}" + (f", configuration in {folder}" if folder and manifest.config else ""),
        *steps,
    )


@app.command(cls=LightCommand)
def migrate(
    config: InstalledFile = None,
    state: Folder = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Copy a stopped coordinator's SQLite journal, results and registry to the PostgreSQL and the store that the
    configuration names.

    Exit codes: 0 ok, 2 bad configuration, 4 the coordinator is running or the database is not empty.
    """
    from fog_coordinator.shell import migrate_to_postgresql as migrating
    from fog_coordinator.shell.journal import JOURNAL_FILE

    settings, _, folder = _installed_settings(config, state, debug)
    migrating.check_source(settings, folder)
    with _lock_folder(folder):
        counts = migrating.migrate(settings, folder)
    copied = ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in counts.items())
    next_step = f"start the coordinator, then its standby; {folder / JOURNAL_FILE} is no longer used"
    _echo(json, counts, f"copied {copied}", next_step)


def _echo(as_json: bool, data: dict[str, Any], *lines: str) -> None:
    typer.echo(json_envelope.success_json(data) if as_json else "\n".join(lines))


def serve(config: CoordinatorConfig) -> int:
    """Run the coordinator until SIGTERM, and return the exit code."""
    from fog_coordinator.shell.leadership import CoordinatorProcess

    log_to_stderr(config.log_level, "coordinator")
    METHODS.allow(config.methods)  # the learning methods from plug-ins that jobs may use
    folder = state_dir(config)
    with _lock_folder(folder):
        process = CoordinatorProcess(config, _load_credentials(config), folder)
        stop_on_signals(process.stop)
        return process.run()


def _installed_settings(
    config: Path | None, state: str | None, debug: bool
) -> tuple[CoordinatorConfig, Path | None, Path]:
    """Return the settings, their file and the state folder. They default to those of the installed service."""
    if config is None and (state is None or Path(state) == SERVICE_STATE) and os.path.exists(SERVICE_CONFIG):
        config = SERVICE_CONFIG
    settings = _load_settings(config, None, None, state, debug)
    is_service = config and config.resolve() == SERVICE_CONFIG.resolve() and not settings.state_dir
    return settings, config, SERVICE_STATE if is_service else state_dir(settings)


def _load_settings(
    file: str | Path | None, broker: str | None, fleet: str | None, state: str | None, debug: bool
) -> CoordinatorConfig:
    """Return the settings, in which command-line options override the file."""
    config = None if file is None else Path(file)
    settings = load_config(config) if config else CoordinatorConfig()
    if broker is not None:
        host, port = parse_address(broker, settings.broker.has_tls)
        settings = replace(settings, broker=replace(settings.broker, host=host, port=port, hosts=()))
    if fleet is not None:
        settings = replace(settings, fleet=validate_id(fleet, "--fleet"))
    if state is not None:
        settings = replace(settings, state_dir=str(Path(state)))
    if config and settings.broker.password_file and not Path(settings.broker.password_file).is_absolute():
        password_path = config.parent / settings.broker.password_file
        if password_path.exists():
            settings = replace(settings, broker=replace(settings.broker, password_file=str(password_path)))
    if debug:
        settings = replace(settings, log_level="DEBUG")
    return settings


def _load_credentials(config: CoordinatorConfig) -> Credentials:
    """Load the coordinator's keys. Raise ConfigError if they cannot be read or belong to somebody else.

    The credentials also say whether the coordinator manages the broker's users, as it can with RabbitMQ and with
    Mosquitto's dynamic security plugin.
    """
    if config.identity is None:
        return Credentials(
            insecure=config.broker.insecure, dynamic_security=config.dynamic_security, rabbitmq=bool(config.rabbitmq)
        )
    from fog_common.identity.authority import CertificateAuthority
    from fog_common.identity.keyring import Keyring

    keys = Keyring.read(config.identity, follow_files=False)  # a change of CA takes effect at a start
    if keys.local_holder.kind != "coordinator":  # the party that the certificate names
        raise ConfigError(
            f"identity.certificate: {config.identity.certificate} belongs to the {keys.local_holder.kind} "
            f"{keys.local_holder.name}, not to the coordinator"
        )
    issuer = CertificateAuthority.read(config.identity.ca, config.ca_key) if config.ca_key else None
    return Credentials(
        keys,
        issuer,
        config.broker.insecure,
        config.dynamic_security,
        config.password_port or config.broker.endpoints[0].port,  # where new nodes log in to get a certificate
        config.fleet,
        bool(config.rabbitmq),
    )


def _check_and_count_rows(config: CoordinatorConfig, folder: Path) -> dict[str, int]:
    """Return the number of rows in each journal table. Raise ConfigError if the journal or the store cannot be used."""
    from fog_coordinator.shell.database import is_postgresql
    from fog_coordinator.shell.journal import count_rows
    from fog_coordinator.shell.leadership import open_journal

    if config.store is not None:
        store = open_store(config.store, config.fleet)
        try:
            store.sizes()
        except OSError as error:
            raise ConfigError(describe_store_error(store, error)) from None
    if is_postgresql(config.journal):
        return count_rows(config.journal)
    journal = open_journal(config, folder)
    if journal.problem:
        raise ConfigError(journal.problem)
    return {name: len(rows) for name, rows in journal.load().items()}


def _lock_folder(folder: Path) -> Any:
    """Lock the folder against a second coordinator. The lock lasts while the returned file is open."""
    with explain_os_error(f"state_dir: cannot use {folder}", "choose a folder that this user may write"):
        folder.mkdir(parents=True, exist_ok=True, mode=0o750)
        lock = open(folder / "coordinator.lock", "a+")  # noqa: SIM115 - held while the service runs
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        lock.close()
        raise Refused(
            f"{folder} is in use by another coordinator; stop it, or give this one its own state_dir"
        ) from None
    return lock


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one command and exit with its code."""
    standard_streams.ensure_usable()
    sys.exit(_run(sys.argv[1:] if arguments is None else list(arguments)))


def _run(arguments: list[str]) -> int:
    try:
        code = app(arguments, prog_name="fog-coordinator", standalone_mode=False)
    except typer.Exit as exit_request:
        return exit_request.exit_code
    except typer.Abort:
        return 130  # the shell's code for Ctrl-C
    except Exception as error:
        return error_exit.report_error(
            error_exit.usage_error(error, "fog-coordinator") or error, arguments, "fog-coordinator", "error"
        )
    return code if isinstance(code, int) else 0


if __name__ == "__main__":
    main()
