"""Nothing vanishes from the recorded public surface, and the record has all that is new
(docs/reference/compatibility.md).
"""

from __future__ import annotations

import inspect
from functools import cache
from pathlib import Path

import pytest
import typer

from support import surface, surface_imports

pytestmark = pytest.mark.xdist_group("surface")


@cache
def today(kind: str) -> set[str]:
    return set(surface.EXTRACTORS[kind]())


def shown(lines: list[str]) -> str:
    return "; ".join(lines[:20]) + (f"; and {len(lines) - 20} more" if len(lines) > 20 else "")


@pytest.mark.parametrize("kind", surface.EXTRACTORS)
def test_the_public_surface_has_lost_nothing_and_all_additions_are_recorded(kind: str) -> None:
    recorded = surface.recorded_lines(kind)
    if gone := surface.vanished_lines(kind, today(kind)):
        pytest.fail(
            f"gone from {kind}.txt: {shown(gone)}. Programs rely on this; "
            "keep it working, see docs/reference/compatibility.md",
            pytrace=False,
        )
    if new := sorted(today(kind) - set(recorded)):
        pytest.fail(
            f"not yet in {kind}.txt: {shown(new)}. If it is meant to stay for good, record it: {surface.COMMAND}",
            pytrace=False,
        )
    assert recorded == sorted(set(recorded)), f"{kind}.txt is not sorted, or has a line twice; run {surface.COMMAND}"


def test_every_command_with_json_has_recorded_keys() -> None:
    commands = {line.removesuffix(" --json") for line in today("commands") if line.endswith(" --json")}
    covered = {line.partition(":")[0] for line in surface.recorded_lines("json")}
    assert commands - covered == {"fog-coordinator run"}, (
        "run the new command in tests/support/surface_json.py"
    )  # `run` prints only errors


def test_a_removed_flag_is_found() -> None:
    from fogctl.app import app

    fogctl = typer.main.get_command(app)
    cancel = fogctl.commands["job"].commands["cancel"]
    cancel.params = [each for each in cancel.params if each.name != "discard"]
    lost = set(surface.typer_lines("fogctl", typer.main.get_command(app))) - set(surface.typer_lines("fogctl", fogctl))
    assert surface.vanished_lines("commands", today("commands") - lost) == ["fogctl job cancel --discard"]


def test_recording_the_surface_adds_lines_and_removes_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(surface, "RECORD_DIR", tmp_path)
    (tmp_path / "routes.txt").write_text("b\nc\n")
    assert surface.add_to_record("routes", {"a", "c"}) == ["a"]
    assert surface.recorded_lines("routes") == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("function", "works"),
    [
        (lambda a, b=1, *, c=2: None, True),
        (lambda a=0, b=1, c=2, d=3: None, True),
        (lambda a, renamed=1, *, c=2: None, False),
        (lambda a, inserted=0, b=1, *, c=2: None, False),
        (lambda a, b, *, c=2: None, False),
        (lambda a, b=1, *, c=2, required: None, False),
        (lambda a, *, b=1, c=2: None, False),
        (lambda a, b=1: None, False),
    ],
)
def test_a_signature_is_compatible_only_if_every_old_call_still_binds(
    function: object, works: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inspect, "example", function, raising=False)
    assert (surface_imports.breakage("inspect.example(a, b=, *, c=)") == "") == works
