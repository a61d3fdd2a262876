"""The entry point of fogctl, the operator's command line for training and serving models on edge machines.

It holds the table of commands. Only the command that runs is imported, and `--version` and `--help` need no parser.
parser.py builds the parser from the table.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence
from typing import Any, Final

from fog_common.cli import standard_streams
from fogctl.command_table import Command, CommandTable

OBJECTS_PER_COLLECTION: Final = 100_000
_JOB_RECORDS: Final = ("history:history", "history:compare", "history:nodes", "history:contributions", "logs:logs")
SECTIONS: Final = {
    "First steps": (
        Command("demo", "demo:demo", "Try foglearn with a small fleet on this machine.", connects=False),
        Command("watch", "watch:watch", "Learn what is normal for a sensor or camera, and raise alarms."),
        Command("train", "train:train", "Train a model on a data set of the nodes, or on a folder here."),
        Command("serve", "serving:serve", "Run a trained model on the nodes."),
        Command("status", "status:status", "Show what needs attention, the nodes and the served models."),
        Command("alarms", "alarms:app", "List, explain and answer the alarms of the machines.", default="list"),
        Command("ui", "ui:ui", "Show the fleet in a browser."),
        Command("label", "label:label", "Label a served model's examples in a browser."),
        Command("docs", "docs:docs", "Search and read the manual.", connects=False),
    ),
    "Use and improve a model": (
        Command("predict", "predict:predict", "Run a model on files, a video or a camera, here.", connects=False),
        Command("infer", "infer:infer", "Send files to a served model, and show its answers."),
        Command("model", "registry:app", "List, tag, export and delete trained models."),
        Command("loop", "loop:app", "Retrain a served model on examples that people label."),
        Command("rollout", "rollout:rollout", "Replace a served version step by step, or roll back."),
        Command("drift", "drift:drift", "Show where the inputs of a served model have changed."),
    ),
    "Run the fleet": (
        Command("node", "nodes:app", "Inspect and manage the nodes.", more_subcommands=("node_logs:logs",)),
        Command("data", "data:app", "List, record and inspect the data sets on the nodes."),
        Command("job", "jobs:app", "Watch and manage jobs, and fetch their results.", more_subcommands=_JOB_RECORDS),
        Command("top", "top:top", "Show nodes, jobs and traffic live."),
        Command("doctor", "doctor:doctor", "Check this machine and the fleet, and suggest fixes."),
        Command("broker", "broker:app", "Set up an MQTT broker for a local network."),
        Command("ca", "ca:app", "Replace the fleet's certificate authority."),
        Command("enroll", "enroll:enroll", "Add nodes: print a command to run on each machine."),
        Command("device", "devices:app", "Manage devices that ask served models by MQTT."),
        Command("operator", "operators:app", "List and revoke the people who manage the fleet."),
        Command("audit", "audit:audit", "Show who changed what, and what was refused."),
    ),
    "Write your own jobs": (
        Command("examples", "examples:examples", "Write the example jobs and dashboards to a folder.", connects=False),
        Command("new", "new:new", "Create a project for your own training code.", connects=False),
        Command("architectures", "model_zoo:app", "List and describe the built-in kinds of model."),
        Command("methods", "methods:app", "List and describe the learning methods."),
        Command("validate", "validate:validate", "Check a job file.", connects=False),
        Command("plan", "plan:plan", "Show where a job's tasks would run, without submitting it."),
        Command("submit", "jobs:submit", "Submit a job file to the coordinator."),
        Command("topology", "topology:topology", "Show the tree of a job or of the fleet."),
    ),
    "Experiment": (
        Command("sim", "sim:sim", "Simulate a job on modelled machines and links.", connects=False),
        Command("sweep", "sweep:sweep", "Run a job for every combination of some values."),
        Command("replay", "replay:replay", "Run new episodes with a multi-agent job's policies.", connects=False),
        Command("paper", "paper:app", "Reproduce the experiments of the papers."),
    ),
}
"""The commands under their headings in `fogctl --help`."""
TABLE: Final = CommandTable(SECTIONS)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one command and exit with its code."""
    standard_streams.ensure_usable()
    if arguments is not None:
        sys.exit(run(list(arguments)))
    # Imports make many objects and no garbage. Searching them for some, also at the exit, slows a short command.
    gc.set_threshold(OBJECTS_PER_COLLECTION)
    try:
        sys.exit(run(sys.argv[1:]))
    finally:
        gc.freeze()


def run(arguments: list[str]) -> int:
    """Run one command and return its exit code.

    A usage error, such as a missing argument or an unknown option, counts as bad input and returns 2.
    """
    if arguments == ["--version"]:
        from fog_common.compat.version import version

        return _print(f"fogctl {version()}")
    if arguments in (["--help"], ["-h"]):
        return _print(TABLE.overview())
    from fogctl.parser import parse_and_run

    return parse_and_run(TABLE, arguments)


def _print(text: str) -> int:
    try:
        sys.stdout.write(f"{text}\n")
        sys.stdout.flush()
    except BrokenPipeError:  # the reader has closed the pipe, as in `fogctl --help | head`
        standard_streams.redirect_to_devnull(1)
    return 0


def __getattr__(name: str) -> Any:
    """Provide `app`, the typer application with all commands, without importing typer for those who do not ask."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from fogctl.parser import typer_app

    return typer_app(TABLE)
