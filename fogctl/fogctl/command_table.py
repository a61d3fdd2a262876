"""The table of fogctl's commands, and the text of `fogctl --help`."""

from __future__ import annotations

from typing import Final, NamedTuple

DESCRIPTION: Final = "Train and serve models on edge machines over MQTT."
EXIT_CODES: Final = (
    "Exit codes: 0 ok, 1 failed, 2 bad input, 3 broker or coordinator not reachable, 4 refused, 5 timed out."
)
_OPTIONS: Final = """Options:
  --install-completion  Let the Tab key complete commands and names.
  --show-completion     Print the script that does so.
  --version             Show the version and exit.
  -h, --help            Show this help. Each command has its own."""


class Command(NamedTuple):
    """A verb of fogctl."""

    name: str
    target: str
    """`module:name` in fogctl.commands: a function, or a typer.Typer with subcommands. A function's help ends with the
    module's `EPILOG`, if there is one."""
    summary: str
    """Its line in `fogctl --help`, of at most 63 characters."""
    connects: bool = True
    """Whether a function gets the options for connecting to the coordinator."""
    more_subcommands: tuple[str, ...] = ()
    """Functions of other modules that belong to the group."""
    default: str = ""
    """The subcommand that runs if none is named."""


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
        Command("architectures", "model_zoo:app", "List and describe the built-in kinds of model.", default="list"),
        Command("methods", "methods:app", "List and describe the learning methods.", default="list"),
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
COMMANDS: Final = {command.name: command for section in SECTIONS.values() for command in section}


def overview() -> str:
    """Return the text of `fogctl --help`."""
    width = max(map(len, COMMANDS))
    blocks = ["Usage: fogctl COMMAND [ARGS]...", DESCRIPTION]
    for heading, section in SECTIONS.items():
        lines = [f"  {command.name:{width}}  {command.summary}" for command in section]
        blocks.append("\n".join([f"{heading}:", *lines]))
    return "\n\n".join([*blocks, _OPTIONS, EXIT_CODES.replace(" 4 ", "\n4 ")])
