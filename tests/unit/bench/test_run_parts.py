"""How `python -m bench` runs its parts: the exit code, what it names, and what it stores."""

from __future__ import annotations

import json
import math
from importlib import import_module

import pytest
from bench.__main__ import PARTS, processor_name, run_parts
from bench.bounds import guard_fall, guard_rise, is_missed

from fog_learning.data.errors import DataError


def within_bounds():
    return {"wire_ratio": {"value": 1.0}, "worker_rss_mb": {"value": 1e9}}


def raising(error):
    def measure():
        raise error

    return measure


def test_a_run_within_its_bounds_passes_and_stores_its_results_with_the_processor(tmp_path):
    assert run_parts({"fleet": within_bounds}, tmp_path / "run.json") == 0
    stored = json.loads((tmp_path / "run.json").read_text())
    assert stored["wire_ratio"] == {"value": 1.0}
    assert stored["about"]["processor"]
    assert list(stored["about"]["seconds"]) == ["fleet"]


def test_a_missed_bound_fails_the_run_and_is_named_last(tmp_path, capsys):
    parts = {"codecs": lambda: {"rice_ratio": {"value": 2.0}}, "fleet": within_bounds}
    assert run_parts(parts, tmp_path / "run.json") == 1
    assert capsys.readouterr().out.splitlines()[-1].startswith("MISSED rice_ratio: 2, but should be at most")


@pytest.mark.parametrize("error", [KeyError("saves"), SystemExit("the job stands still")])
def test_a_failing_part_fails_the_run_but_the_next_part_still_runs(tmp_path, capsys, error):
    assert run_parts({"rounds": raising(error), "fleet": within_bounds}, tmp_path / "run.json") == 1
    assert f"FAILED rounds: {type(error).__name__}" in capsys.readouterr().out
    assert "wire_ratio" in json.loads((tmp_path / "run.json").read_text())


def test_a_part_without_its_data_set_is_skipped(tmp_path, capsys):
    assert run_parts({"split": raising(DataError("no MNIST"))}, tmp_path / "run.json") == 0
    assert "skipped split: no MNIST" in capsys.readouterr().out


def test_a_guard_lies_its_margin_beyond_the_measured_value():
    assert guard_rise(2.0, 0.25, "")[:2] == ("at most", 2.5)
    assert guard_fall(2.0, 0.25, "")[:2] == ("at least", 1.5)


@pytest.mark.parametrize("name", ["wire_ratio", "averaging_ratio"])
def test_a_value_that_is_not_a_number_misses_its_bound(name):
    assert is_missed(name, {"value": math.nan})


@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS)
def test_every_part_names_a_function(part):
    module, _, name = PARTS[part].function.partition(":")
    assert callable(getattr(import_module(f"bench.{module}"), name))


def test_the_processor_is_named_on_a_pc_and_on_a_raspberry_pi():
    assert processor_name("model\t\t: 85\nmodel name\t: Intel(R) Xeon(R)\n") == "Intel(R) Xeon(R)"
    assert processor_name("CPU part\t: 0xd08\nModel\t\t: Raspberry Pi 4 Model B\n") == "Raspberry Pi 4 Model B"
