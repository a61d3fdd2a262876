"""The entry point of fogctl, the operator's command line for training and serving models on edge machines.

It registers the commands and turns their outcomes into exit codes. A command with `connects=False` gets no options for
connecting to the coordinator. Heavy modules are imported only when a command runs.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import cache
from typing import Annotated

import typer

from fog_common.cli import standard_streams
from fog_common.cli.help_text import ProgramGroup
from fog_common.compat.version import version
from fogctl.commands import (
    audit,
    broker,
    data,
    demo,
    devices,
    docs,
    doctor,
    drift,
    enroll,
    examples,
    history,
    infer,
    jobs,
    logs,
    loop,
    methods,
    model_zoo,
    new,
    nodes,
    paper,
    plan,
    predict,
    registry,
    replay,
    rollout,
    serving,
    sim,
    sweep,
    top,
    topology,
    ui,
    validate,
)
from fogctl.session import command
from fogctl.show.output import Output

app = typer.Typer(
    name="fogctl",
    cls=ProgramGroup,
    help="Train and serve models on edge machines over MQTT: submit jobs, watch them, and manage the nodes.",
    epilog="Exit codes: 0 ok, 1 failed, 2 bad input, 3 broker or coordinator not reachable, 4 refused, 5 timed out.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
command(app, "submit")(jobs.submit)
command(app, "enroll")(enroll.enroll)
command(app, "new", connects=False)(new.new)
command(app, "examples", connects=False)(examples.examples)
command(app, "docs", connects=False)(docs.docs)
command(app, "validate", connects=False)(validate.validate)
command(app, "predict", connects=False)(predict.predict)
command(app, "replay", connects=False)(replay.replay)
command(app, "infer")(infer.infer)
command(app, serving.COMMAND_NAME)(serving.serve)
command(app, "rollout", epilog=rollout.EPILOG)(rollout.rollout)
command(app, "drift", epilog=drift.EPILOG)(drift.drift)
command(app, "plan", epilog=plan.EPILOG)(plan.plan)
command(app, "topology")(topology.topology)
command(app, "top")(top.top)
command(app, "ui")(ui.ui)
command(app, "audit")(audit.audit)
command(app, "doctor")(doctor.doctor)
command(app, "demo", connects=False)(demo.demo)
command(app, "sim", connects=False)(sim.sim)
command(app, "sweep")(sweep.sweep)
for _function in (history.history, history.compare, history.nodes, history.contributions, logs.logs):
    command(jobs.app)(_function)
app.add_typer(jobs.app, name="job")
app.add_typer(nodes.app, name="node")
app.add_typer(data.app, name="data")
app.add_typer(devices.app, name="device")
app.add_typer(methods.app, name="methods")
app.add_typer(registry.app, name="model")
app.add_typer(model_zoo.app, name="models")
app.add_typer(loop.app, name="loop")
app.add_typer(broker.app, name="broker")
app.add_typer(paper.app, name="paper")


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"fogctl {version()}")
        raise typer.Exit


@app.callback()
def _options(
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Options before the command."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one command and exit with its code."""
    standard_streams.ensure_usable()
    sys.exit(run(sys.argv[1:] if arguments is None else list(arguments)))


@cache
def _build_parser() -> Callable[..., object]:
    """Build the parsers of all commands once. Calling `app` would rebuild them for every command."""
    return typer.main.get_command(app)


def run(arguments: list[str]) -> int:
    """Run one command and return its exit code.

    A usage error, such as a missing argument or an unknown option, counts as bad input and returns 2.
    """
    if arguments and arguments[0] in ("methods", "models"):  # `fogctl models` stands for `fogctl models list`
        lacks_subcommand = len(arguments) == 1 or arguments[1].startswith("-")
        asks_for_help = len(arguments) > 1 and arguments[1] in ("-h", "--help")
        if lacks_subcommand and not asks_for_help:
            arguments.insert(1, "list")
    try:
        exit_code = _build_parser()(arguments, prog_name="fogctl", standalone_mode=False)
    except typer.Abort:
        return 130  # interrupted, as by Ctrl-C
    except typer.Exit as exit_signal:
        return exit_signal.exit_code
    except Exception as error:
        format_message = getattr(error, "format_message", None)  # a usage error of typer's parser
        if format_message is None:
            raise
        message = format_message() or "no command given"
        context = getattr(error, "ctx", None)
        command_path = context.command_path if context is not None else "fogctl"
        separator = " " if message.endswith("?") else "; "
        out = Output(json="--json" in arguments)
        out.error(UsageError(f"{message.rstrip('.')}{separator}see `{command_path} --help`"), 2)
        return 2
    return exit_code if isinstance(exit_code, int) else 0


class UsageError(Exception):
    """The command line itself is wrong."""
