"""What all commands of fogctl share: common options, output, error handling and the connection to the coordinator."""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.models import OptionInfo

from fog_common.cli import json_envelope, standard_streams
from fog_common.cli.extras import missing_extra_error
from fog_common.errors import FogError
from fog_common.ids import validate_id
from fogctl.help_pages import CONNECTION_OPTIONS, LeafCommand
from fogctl.show.output import Output
from fogctl.show.progress import TimeLeftLine
from foglearn.long_work import listening

if TYPE_CHECKING:
    from fog_common.wire.api.requests import ApiRequest, ReplyBody
    from foglearn.client import Client
    from foglearn.settings import Settings

_CONNECTION_SETTINGS = {
    "broker": ("HOST[:PORT]", "Address of the MQTT broker (default: 127.0.0.1:1883)."),
    "fleet": ("NAME", "Name of the fleet on that broker (default: main)."),
    "user": ("NAME", "Your user name at the broker (default: operator)."),
    "password_file": ("FILE", "File that contains your password for the broker."),
    "config": ("FILE", "Configuration file of fogctl (default: ~/.config/foglearn/fogctl.yaml)."),
}
"""The metavar and the help of each option that a variable FOGLEARN_NAME can also give."""
_connection_option = functools.partial(typer.Option, rich_help_panel=CONNECTION_OPTIONS)
_CONNECTION_OPTIONS: dict[str, Any] = {
    **{
        key: Annotated[str | None, _connection_option(envvar=f"FOGLEARN_{key.upper()}", metavar=metavar, help=text)]
        for key, (metavar, text) in _CONNECTION_SETTINGS.items()
    },
    "timeout": Annotated[float, _connection_option(min=0.1, metavar="SECONDS", help="How long to wait for an answer.")],
}
_OUTPUT_OPTIONS: dict[str, Any] = {
    "json_": Annotated[
        bool, typer.Option("--json", help="Print one JSON object on standard output, and nothing else.")
    ],
    "debug": Annotated[bool, typer.Option("--debug", help="Show a traceback for errors.")],
}
_OPTION_DEFAULTS: dict[str, Any] = {"timeout": 10.0, "json_": False, "debug": False}
NodesOption = Annotated[
    list[str] | None,
    typer.Option(
        "--node",
        metavar="NODE",
        help="Only this node. Repeat it, or use commas, for several.",
    ),
]


@dataclass(slots=True)
class Session:
    """The shared options and the output of one invocation. Every command gets it as its first argument."""

    out: Output = field(default_factory=Output)
    broker: str | None = None
    fleet: str | None = None
    user: str | None = None
    password_file: str | None = None
    config: str | None = None
    timeout: float = 10.0

    def settings(self) -> Settings:
        """Load the connection settings. Raises ConfigError if the file, the environment or an option is invalid."""
        from foglearn.settings import load_settings

        return load_settings(
            self.config, broker=self.broker, fleet=self.fleet, user=self.user, password_file=self.password_file
        )

    def allow_plugin_methods(self) -> None:
        """Let this process load the plug-in learning methods that the settings name.

        Raises ConfigError if the settings or one of the methods is invalid.
        """
        from fog_learning.core.registry import METHODS

        METHODS.allow(self.methods())

    def methods(self) -> Sequence[str]:
        """Return the names of the plug-in methods that the settings allow. Raises ConfigError for invalid settings."""
        from foglearn.settings import load_settings

        return load_settings(self.config or os.environ.get("FOGLEARN_CONFIG")).methods

    def from_environment(self) -> Session:
        """Return the session with the connection's variables, for a command that has no options for them."""
        values: dict[str, Any] = {
            key: os.environ.get(f"FOGLEARN_{key.upper()}") or None for key in _CONNECTION_SETTINGS
        }
        return Session(self.out, **values)

    @property
    def names_fleet(self) -> bool:
        """Whether an option, the environment or a configuration file names a fleet."""
        from foglearn.settings import config_home

        return bool(self.broker or self.fleet or self.config) or (config_home() / "fogctl.yaml").exists()

    def client(self, watching: bool = False) -> Client:
        """Return a client to use as a context manager. Entering it raises Unreachable if the broker does not answer.

        With `watching`, a note is printed as soon as the broker or the coordinator goes silent.
        """
        import logging

        from fog_common.system.logs import log_to_stderr
        from foglearn.client import Client

        if self.out.debug:
            log_to_stderr("DEBUG", "fogctl")
        else:  # silence the logs, because fogctl prints each error itself
            logging.getLogger().addHandler(logging.NullHandler())
        client = Client(self.settings(), timeout_s=self.timeout)
        client.on_silence = self.out.note if watching else None
        return client

    def ask(self, request: ApiRequest[ReplyBody]) -> ReplyBody:
        """Connect, send one request to the coordinator, disconnect, and return the reply."""
        with self.client() as client:
            return client.ask(request)


Handler = Callable[..., None]


def argument(metavar: str, text: str, default: Any = ..., **settings: Any) -> Any:
    """Declare a command's argument, as the default of its parameter. Without `default`, it is required."""
    return typer.Argument(default, metavar=metavar, help=text, **settings)


def option(default: Any, text: str, metavar: str | None = None, *, flag: str = "", **settings: Any) -> Any:
    """Declare a command's option, as the default of its parameter. Without `flag`, it is named after that."""
    return typer.Option(default, *flag.split(), metavar=metavar, help=text, **settings)


def switch(text: str, *, flag: str = "") -> Any:
    """Declare an option that takes no value, and is off unless it is given."""
    return option(False, text, flag=flag)


def command(
    app: typer.Typer, name: str | None = None, *, connects: bool = True, **options: Any
) -> Callable[[Handler], Handler]:
    """Return a decorator that registers a function as a command of `app`.

    The function's first argument is the Session. The shared options are added after its own. If `connects` is true,
    they include the options for connecting to the coordinator. A function that selects nodes with `on` also gets the
    option --node, which reaches it as `node=NAMES` in `on`.
    """

    def register(handler: Handler) -> Handler:
        connection_options = _CONNECTION_OPTIONS if connects else {}
        signature = inspect.signature(handler, eval_str=True)
        handler_parameters = [
            parameter for parameter in signature.parameters.values() if parameter.annotation is not Session
        ]
        for parameter in handler_parameters:
            # Typer would add --no-NAME to a switch, and spell an option like its metavar.
            if isinstance(parameter.default, OptionInfo) and not parameter.default.param_decls:
                parameter.default.param_decls = (f"--{parameter.name.replace('_', '-')}",)
        keyword_only = inspect.Parameter.KEYWORD_ONLY
        selects_nodes = "on" in signature.parameters and "node" not in signature.parameters
        if selects_nodes:
            node_parameter = inspect.Parameter("node", keyword_only, default=None, annotation=NodesOption)
            handler_parameters.insert(handler_parameters.index(signature.parameters["on"]), node_parameter)
        shared_parameters = [
            inspect.Parameter(key, keyword_only, default=_OPTION_DEFAULTS.get(key), annotation=annotation)
            for key, annotation in (connection_options | _OUTPUT_OPTIONS).items()
        ]

        @functools.wraps(handler)
        def run(**arguments: Any) -> None:
            out = Output(json=arguments.pop("json_"), debug=arguments.pop("debug"))
            session = Session(out, **{key: arguments.pop(key) for key in connection_options})

            def action() -> None:
                if selects_nodes and (names := parse_node_names(arguments.pop("node"))):
                    arguments["on"] = [*(arguments["on"] or ()), f"node={','.join(names)}"]
                with nullcontext() if out.json else listening(TimeLeftLine()):
                    handler(session, **arguments)

            if exit_code := run_reporting_errors(out, action):
                raise typer.Exit(exit_code)

        # Typer builds the command's options from the signature and the annotations.
        parameters = [*(p.replace(kind=keyword_only) for p in handler_parameters), *shared_parameters]
        run.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        run.__annotations__ = {p.name: p.annotation for p in parameters}
        app.command(name, cls=LeafCommand, **options)(run)
        return handler

    return register


def parse_node_names(values: Sequence[str] | None) -> list[str]:
    """Return the names that the options --node give. Raises ConfigError for one that no node can have."""
    names = (validate_id(name.strip(), "--node") for value in values or () for name in value.split(","))
    return list(dict.fromkeys(names))


def run_reporting_errors(out: Output, action: Callable[[], None]) -> int:
    """Run `action`, print any error that it raises, and return the exit code.

    The codes are 0 for success, 1 for failure, 2 for bad input, 3 for unreachable, 4 for refused, 5 for timed out and
    130 for interrupted.
    """
    try:
        action()
    except FogError as error:
        out.error(error, error.exit_code)
        return error.exit_code
    except KeyboardInterrupt as interrupt:
        out.error(KeyboardInterrupt(f"interrupted: {interrupt}" if str(interrupt) else "interrupted"), 130)
        return 130
    except BrokenPipeError:  # the reader has closed the pipe, as in `fogctl … | head`
        standard_streams.redirect_to_devnull(1)
        return 0
    except OSError as error:
        out.error(error, 1)
        return 1
    except (typer.Exit, typer.Abort):
        raise
    except Exception as error:
        if out.debug:
            raise
        if (missing := missing_extra_error(error)) is not None:
            out.error(missing, missing.exit_code)
            return missing.exit_code
        out.error(json_envelope.internal_error(error, "fogctl"), 1)
        return 1
    return 0
