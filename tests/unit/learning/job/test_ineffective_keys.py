"""Keys without effect give a warning, however the job is submitted."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common import config
from fog_learning.core.registry import METHODS
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import job_from_document
from fog_learning.validation.job_warnings import collect_warnings, flat_tree_warnings
from fog_sim.shape import flat_fleet
from fog_sim.world import START_S, Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend
from fogctl.app import run
from foglearn import submission
from foglearn.jobfile import checked_spec
from support.ineffective_keys import CASES, IneffectiveKeysCase

FILE = (
    "name: idle\nmodel: {name: mlp}\nmethod:\n  name: fog\n  uplink: diversity\n  mode: vertical\n"
    "  objective: latency\n"
)
PERIOD = IneffectiveKeysCase("fog", ("method.period=2",), ())


def warned(document: config.Document, flat: bool = False) -> set[str]:
    return {
        line.split(": ")[1]
        for line in collect_warnings(document, job_from_document(document, require_startable=True), flat)
    }


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.title)
def test_a_key_warns_exactly_where_it_has_no_effect(case: IneffectiveKeysCase):
    assert warned(case.document(*case.ineffective)) == case.keys
    assert warned(case.document()) == set()
    assert not case.enabling_key or warned(case.document(*case.ineffective, case.enabling_key)) == set()


def test_a_stored_job_with_all_its_defaults_warns_only_of_what_its_author_wrote():
    job = job_from_document(IneffectiveKeysCase("fcddt", ("method.tail=2",), ()).document())
    assert warned(config.Document(job_spec(job), "stored")) == {"method.tail"}


def test_a_period_has_no_effect_once_the_fleet_is_known_to_give_a_star():
    assert warned(PERIOD.document()) == set() and warned(PERIOD.document(), flat=True) == {"method.period"}
    assert warned(PERIOD.document("topology.layers=[{}]"), flat=True) == set()
    job = job_from_document(PERIOD.document("method.mode=d2d", "method.objective=latency"))
    (line,) = flat_tree_warnings(job, {"server", "trainer"})
    assert line.startswith("method.period: this key has no effect: the job's tree is a star")
    assert flat_tree_warnings(job, {"server", "aggregator", "trainer"}) == flat_tree_warnings(job, set()) == []


@pytest.mark.parametrize(
    ("nodes", "keys"), [(flat_fleet(4), ["method.period"]), (chaos.CAMPUS, [])], ids=["star", "tree"]
)
def test_submit_warns_of_a_period_if_the_fleet_gives_a_star(nodes: Any, keys: list[str]):
    world, warnings = Simulation(nodes, chaos.SLOW, standin_backend), []
    world.kernel.run(START_S)
    submission.submit(world.coordinator, job_spec(job_from_document(PERIOD.document())), warn=warnings.append)
    assert world.status("idle")["tasks"] and [line.partition(":")[0] for line in warnings] == keys


def test_a_plug_in_method_can_declare_ineffective_keys(monkeypatch: pytest.MonkeyPatch):
    method = replace(
        METHODS["centralized"],
        idle=lambda job, plan: [IneffectiveKeys("method", ("round_steps",), "it is a test", "do otherwise")],
    )
    monkeypatch.setitem(METHODS._loaded, "centralized", method)
    document = IneffectiveKeysCase("centralized", ("privacy.share_samples=true", "method.round_steps=3"), ()).document()
    assert collect_warnings(document, job_from_document(document)) == [
        "--set: method.round_steps: this key has no effect: it is a test; remove it, or do otherwise"
    ]


def test_validate_passes_with_a_warning_that_gives_key_reason_and_remedy(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    (file := tmp_path / "job.yaml").write_text(FILE)
    expected = [
        (
            f"{file}:5: method.uplink: this key has no effect: with mode: "
            "vertical the members of a cluster do not average among themselves; remove it, or set mode: d2d or auto"
        ),
        f"{file}:7: method.objective: this key has no effect: only mode: auto reads it, this is vertical; remove it",
    ]
    assert run(["validate", str(file), "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["data"]["warnings"] == expected and err.splitlines() == [
        f"warning: {line}" for line in expected
    ]


def test_submit_warns_before_it_connects(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (file := tmp_path / "job.yaml").write_text(FILE)
    assert run(["submit", str(file), "--token", ""]) == 2
    assert capsys.readouterr().err.startswith(f"warning: {file}:5: method.uplink: this key has no effect")


def test_python_warns_at_the_callers_line():
    with pytest.warns(UserWarning, match="method.tail: this key has no effect") as caught:
        spec = checked_spec({"name": "idle", "method": {"name": "fcddt", "tail": 2}, "model": {"name": "mlp"}})
    assert spec["method"] == {"name": "fcddt", "tail": 2} and [each.filename for each in caught] == [__file__]
