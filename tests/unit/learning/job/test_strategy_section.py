"""The section `strategy` of a job file."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import job_from, load_job

JOB = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}}
MINE = {"import": "mine:Mine"}


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"strategy": {}}, "exactly one of"),
        ({"strategy": {**MINE, "name": "mine"}}, "exactly one of"),
        ({"strategy": {"import": "mine"}}, "module:Name"),
        ({"strategy": {"name": "mine", "project": "."}}, "no folder is sent"),
        ({"strategy": MINE, "method": {"name": "gossip"}}, "strategy: method gossip"),
        (
            {"strategy": MINE, "method": {"name": "fedavg", "server_optimizer": "adam"}},
            "method.server_optimizer: the section `strategy`",
        ),
    ],
)
def test_a_wrong_section_is_refused(keys: dict[str, Any], reason: str):
    with pytest.raises(ConfigError, match=reason):
        job_from(JOB | keys)


def test_the_spec_has_the_strategy_key_only_if_the_job_sets_it():
    assert "strategy" not in job_spec(job_from(JOB))
    assert job_spec(job_from({**JOB, "strategy": MINE, "aggregation": "median"}))["strategy"] == MINE


def test_the_folder_of_the_job_file_is_the_project_if_it_has_the_module(tmp_path: Path):
    (file := tmp_path / "job.yaml").write_text(str({**JOB, "strategy": MINE}))
    assert job_spec(load_job(file))["strategy"] == MINE
    (tmp_path / "mine.py").touch()
    assert job_spec(load_job(file))["strategy"] == {**MINE, "project": str(tmp_path.resolve())}
