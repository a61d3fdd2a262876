"""Jobs given to the Python API as a dict or a path."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fog_common import config
from fog_common.errors import ConfigError
from fogctl.jobfile import read_job_spec
from foglearn.jobfile import checked_spec
from support.paths import ROOT

FILE = ROOT / "examples/digits.yaml"
JOB = config.read(FILE).root
ENDLESS: dict[str, Any] = {}
ENDLESS["again"] = ENDLESS


def test_a_dict_a_file_and_the_command_line_give_the_same_job() -> None:
    given, changes = copy.deepcopy(JOB), {"train.lr": np.float32(0.5), "model.hidden": np.array([8, 4])}
    typed = read_job_spec(FILE, name="wide", overrides=["train.lr=0.5", "model.hidden=[8, 4]"])
    assert checked_spec(given, "wide", changes) == checked_spec(str(FILE), "wide", changes) == typed
    assert given == JOB


@pytest.mark.parametrize(
    ("job", "changes", "message"),
    [
        (JOB | {"train": {"round": 3}}, None, "^train.round: unknown key"),
        (JOB, {"train.lr": -1}, "^changes: train.lr: expected"),
        (FILE, {"train.lr": float("nan")}, "train.lr: expected a finite number"),
        (JOB, ["train.lr=1"], "^changes: expected a dict"),
        (JOB | {"seed": 1 << 70}, None, "^seed: integer of more than 64 bits"),
        (JOB | {"model": {"name": print}}, None, "^model.name: expected text"),
        (JOB | {"model": {1: 2}}, None, "^model: a key must be text"),
        (JOB | {"model": {"hidden": np.zeros(1 << 20)}}, None, "^model.hidden: too large"),
        (ENDLESS, None, "nested deeper"),
        (None, None, "^job: expected the path"),
        ("examples/digits.yaml", None, "`fogctl examples` writes it"),
        ("examples/mine.yaml", None, "cannot read: No such file"),
    ],
)
def test_a_wrong_job_is_refused_with_its_key(
    job: Any, changes: Any, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match=message):
        checked_spec(job, changes=changes)
