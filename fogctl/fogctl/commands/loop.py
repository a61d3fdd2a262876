"""`fogctl loop` starts, shows and stops the loops in which the coordinator retrains a served model.

Serving nodes capture the examples that they are asked about, and people label them. A "cycle" of the loop is one
training on those labels, followed by the rollout of the new version. It reuses the job that has trained the
model, unless a YAML file, the loop file, names another.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Final

import typer

from fog_common import config
from fog_common.cli.extras import require_extra
from fog_common.wire.api.requests import ReadLoops, StopLoop
from fog_common.wire.api.retraining import LoopStatus
from fogctl.commands.key import KeyOption
from fogctl.session import Session, argument, command, option, switch
from fogctl.show.output import format_table, format_timestamp, write_warning
from fogctl.stopping import interrupt_on_signals

app = typer.Typer(
    no_args_is_help=True, help="Retrain a served model on the examples that its nodes capture and people label."
)
MAX_CYCLES_SHOWN: Final = 5


@command(app, "start")
def start(
    session: Session,
    model: str = argument("MODEL|FILE", "A served model, or a loop file (see `fogctl docs loop`)."),
    sets: list[str] | None = option(
        None, "Set a key of the loop, as in gate.promote=auto. Repeatable.", "KEY=VALUE", flag="--set"
    ),
    key: KeyOption = None,
    unsigned: bool = switch("Do not sign the Learner's project."),
) -> None:
    """Retrain a served model as labels arrive, with the job that has trained it. A second start changes its loop."""
    from foglearn.jobfile import read_document
    from foglearn.loops import names_model, read_loop, start_loop_of, submit_loop, with_changes

    session.allow_plugin_methods()
    changes = dict(config.parse_assignment(text, "--set") for text in sets or ())

    if names_model(model):
        with session.client() as client:
            reply = start_loop_of(client, model, changes, option="--set", key=key, unsigned=unsigned, log=write_warning)
    else:
        loop = read_loop(with_changes(read_document(Path(model)), changes, "--set"), write_warning)
        with session.client() as client:
            reply = submit_loop(client, loop, key, unsigned, session.out.note)
    next_command = f"fogctl label {reply.model}" if reply.labels_needed else "fogctl status"
    session.out.result(reply, [*_loop_status_lines(reply), f"Next: `{next_command}`"])


@command(app, "status")
def status(session: Session, model: str = argument("MODEL", "Only the loop of this model.", default="")) -> None:
    """Show what each loop does or waits for, and its last cycles."""
    reply = session.ask(ReadLoops(model))
    lines = [line for loop in reply.loops for line in _loop_status_lines(loop)]
    session.out.result(reply, lines or ["no model has a loop; `fogctl loop start MODEL` starts one"])


@command(app, "stop")
def stop(session: Session, model: str = argument("MODEL", "The model whose loop stops.")) -> None:
    """Stop a loop, and end its cycle if one is under way. Serving and capture go on."""
    reply = session.ask(StopLoop(model))
    session.out.result(reply, _loop_status_lines(reply))


@command(app, "demo", connects=False)
def demo(
    session: Session,
    agents: int = option(4, "Number of nodes that serve.", flag="--nodes", min=1, max=16),
    seed: int = option(0, "Seed of the training and of the requests.", min=0, max=2**31 - 1),
) -> None:
    """Show a whole cycle on this machine: the images shift, drift is reported, labels arrive, and a better version takes over.

    It uses MNIST if that is in $FOGLEARN_DATA/mnist, and otherwise the small built-in digits.
    """
    require_extra(
        "demo",
        "sqlalchemy",
        "torch",
        "sklearn",
        "onnx",
        "onnxruntime",
        "httptools",
        purpose="the demo",
    )
    from foglearn.demo.retraining_loop import run_loop_demo

    with (
        interrupt_on_signals(),
        tempfile.TemporaryDirectory(prefix="foglearn-demo-", ignore_cleanup_errors=True) as folder,
    ):
        data = run_loop_demo(Path(folder), agents, seed, session.out.note)
    rows = [
        (f"{kind} images", *(f"{getattr(accuracies, kind):.3f}" for accuracies in (data.before, data.after)))
        for kind in ("shifted", "old")
    ]
    session.out.result(data, ["", *format_table(("test accuracy", "before", "after"), rows)])


def _loop_status_lines(loop: LoopStatus) -> list[str]:
    """Describe a loop and its last cycles.

    `loop.line` says what the loop is doing or waiting for. A cycle's `parent` is the version that was being served when
    the cycle began.
    """
    lines = [f"{loop.model}: {loop.state}; {loop.line}"]
    if loop.accuracy is not None:
        lines.append(f"  accuracy of the served version: {loop.accuracy:.3f}")
    if loop.privacy:
        lines.append(f"  privacy of the served version: {loop.privacy.text}")
    for cycle in loop.cycles[-MAX_CYCLES_SHOWN:]:
        lines.append(
            f"  cycle {cycle.number}, {format_timestamp(cycle.started_at)}, "
            f"from {loop.model}:{cycle.parent}: {cycle.reason}"
        )
        outcome_text = f": {cycle.outcome}" if cycle.outcome else ""
        lines.append(f"    {cycle.phase}{outcome_text}")
    return lines
