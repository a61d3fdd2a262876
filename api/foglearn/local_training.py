"""Trains on a folder or file of this machine, without a fleet. One simulated node has all the data."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from msgspec.structs import replace

from fog_common.errors import ConfigError, JobFailed
from fog_common.wire.api.states import FINISHED
from foglearn.choosing.local_data import find_local_path
from foglearn.jobfile import checked_spec
from foglearn.simulation import Run, SimSetting, finished_run, run_simulation
from foglearn.submission import print_note
from foglearn.training import announce, choose_local_job, plain_changes

_NODE_PREFIX: Final = re.compile(r"\b(node|cloud)-\d+(, (node|cloud)-\d+)*: ")
_FLEET_REMEDY: Final = re.compile(r"(, use fewer nodes)?, or set `privacy: \{secure_aggregation: true\}`")
_ABOUT_A_SERVER: Final = "so what it sends for training reveals"


def train(
    data: str | os.PathLike[str],
    *,
    label: str = "",
    task: str = "",
    name: str = "",
    changes: Mapping[str, Any] | None = None,
) -> Run:
    """Train a model on a folder or file of this machine, as `fogctl train ./photos` does. It needs no fleet.

    The task, the model and the evaluation are chosen from the data, and a few lines on standard error say how.

    Args:
        data: The path, or the name of a built-in data set or of a folder in $FOGLEARN_DATA.
        label: The column of a table that the model is to predict.
        task: classes, numbers, anomalies, forecast or boxes; by default the data decides.
        name: The name of the model; by default that of the folder or file.
        changes: Values that replace the chosen ones, by dotted key: `{"data.windows.length": 60}`.

    Returns:
        The finished run. Its `result()` is the model.

    Raises:
        ConfigError: The data cannot be used, or it does not show what to learn. The message names the arguments.
        JobFailed: The training failed.
    """
    data = os.fspath(data)
    chosen = choose_local_job(data, label=label, task=task, name=name, changes=plain_changes(changes))
    announce(chosen)
    run = run_here(checked_spec(chosen.job), data)
    for text in run.status.warnings:
        print_note(f"warning: {text}")
    return run


def run_here(
    spec: dict[str, Any], data: str, on_round: Callable[[int, int], None] = lambda closed, rounds: None
) -> Run:
    """Run a validated job on the files at `data`. The status names no nodes, and has no warnings about a fleet."""
    path = find_local_path(data)
    datasets = {} if path is None else {spec.get("data", {}).get("name", "digits"): str(path)}
    spec = {key: value for key, value in spec.items() if key != "nodes"}
    setting = SimSetting(spec, nodes=1, topology="", links="lan", local=True, datasets=datasets)
    try:
        world, status, _ = run_simulation(setting, lambda world, closed, rounds: on_round(closed, rounds))
    except (ConfigError, JobFailed) as error:
        raise type(error)(_plain(str(error))) from None
    status = replace(
        status,
        state=FINISHED,
        line=FINISHED,
        version="",
        notes=_without_fleet(status.notes or ()),
        warnings=_without_fleet(status.warnings or ()),
    )
    return finished_run(world, status, costs=False)


def _without_fleet(lines: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(_plain(line) for line in lines if _ABOUT_A_SERVER not in line))


def _plain(text: str) -> str:
    return _FLEET_REMEDY.sub("", _NODE_PREFIX.sub("", text))
