"""Helpers for unit tests of FedAvg's state machines, which get events and return commands.

The ops, the tensor computations that a machine requests by name, are replaced by symbolic ones. Their "weights" are
plain dicts that say which updates went into them. An update is [slot, round], where a slot is the number of a trainer's
part of the data. A sum is a list of [slot, round, number of examples].
"""

from __future__ import annotations

from typing import Any

from fog_common.errors import OpError
from fog_common.runtime.machine import Blob, Command, Handle, OpCompleted, Peer, RunOp, Started
from fog_common.wire.control.slots import Slots
from fog_learning.job.sections import Evaluation, JobFile, Stragglers, Train
from fog_learning.protocols.star.messages import Update
from fog_learning.protocols.star.server import Server
from fog_learning.validation.job_reader import resolve_method


def train(task: str, inputs: dict[str, Any], params: dict[str, Any]) -> tuple[dict[str, Any], dict[str, float]]:
    assert inputs["weights"]["round"] == params["round"] - 1, "trained from weights of another round"
    return {"weights": {"update": [[params["slot"], params["round"]]]}}, {"examples": 10 + params["slot"], "loss": 1.0}


def accumulate(task: str, inputs: dict[str, Any], params: dict[str, Any]) -> tuple[dict[str, Any], dict[str, float]]:
    return {"sum": [*inputs.get("sum", []), [*inputs["add"]["update"][0], params["n"]]]}, {}


def mean(task: str, inputs: dict[str, Any], params: dict[str, Any]) -> tuple[dict[str, Any], dict[str, float]]:
    if "sum" not in inputs:
        raise OpError("nothing to average")
    return {"weights": {"round": max(round_ for _, round_, _ in inputs["sum"]), "parts": inputs["sum"]}}, {}


def server_opt(task: str, inputs: dict[str, Any], params: dict[str, Any]) -> tuple[dict[str, Any], dict[str, float]]:
    assert inputs["mean"]["round"] == params["round"]
    return {"weights": inputs["mean"], "m": inputs.get("m", 0) + 1, "v": 0}, {}


def evaluate(task: str, inputs: dict[str, Any], params: dict[str, Any]) -> tuple[dict[str, Any], dict[str, float]]:
    return {}, {"accuracy": inputs["weights"]["round"] / 10, "loss": 0.5, "examples": 5.0}


OPS = {
    "init": lambda task, inputs, params: ({"weights": {"round": 0, "parts": []}}, {}),
    "train": train,
    "accumulate": accumulate,
    "mean": mean,
    "server_opt": server_opt,
    "evaluate": evaluate,
    "evaluate_local": evaluate,
}


def job(
    rounds: int = 4, stragglers: Stragglers = Stragglers(), evaluation: Evaluation = Evaluation(), **method: Any
) -> JobFile:
    return JobFile(
        "test",
        {"name": "fedavg", **method},
        {"name": "mlp"},
        train=Train(rounds=rounds),
        stragglers=stragglers,
        evaluation=evaluation,
    )


def peer(task: str, slot: int = -1) -> Peer:
    """Describe a trainer, or the server if no slot is given."""
    return Peer(task, "server" if slot < 0 else "trainer", slot, f"n-{task}", "site", "edge", incarnation=1)


SERVER, ADA, BOB, CYD = peer("server"), peer("ada", 0), peer("bob", 1), peer("cyd", 2)


BRANCH = ""
"""The branch of the initial weights. A branch is a hash of the updates that went into a model."""


def started_server(*trainers: Peer, **options: Any) -> Server:
    """Return a server that has opened round 1 at time 0. `options` go to `job`."""
    the_job = job(**options)
    method, plan = resolve_method(the_job)
    server = method.build(the_job, plan, SERVER)
    assert isinstance(server, Server)
    server.step(Started((SERVER, *trainers)), 0.0)
    server.step(OpCompleted(("init",), {"weights": Handle("w0")}), 0.0)
    return server


def update(slot: int, round_: int = 1, examples: int = 10, branch: str = BRANCH) -> Update:
    return Update(round_, Blob(f"~{slot}-{round_}", 4), examples, Slots.of(slot), {"loss": 1.0 + slot}, branch)


def command_names(commands: list[Command]) -> list[str]:
    """Return the class name of each command, or the op's name if the command runs one."""
    return [command.op if isinstance(command, RunOp) else type(command).__name__ for command in commands]
