"""Long work, such as a transfer or many predictions, shows the time left."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from fog_common.wire.api.files import UploadState
from fogctl.show.output import write_note
from fogctl.show.progress import TimeLeftLine
from foglearn.files import upload
from foglearn.long_work import Progress, listening, long_work
from support.cli import run
from support.predicting import write_result

Capture = pytest.CaptureFixture[str]


def work(unit: str, total: float, steps: dict[float, float], note: str = "") -> None:
    """Report how much is done at each of these times."""
    clock = SimpleNamespace(now=0.0)
    with listening(TimeLeftLine(lambda: clock.now)), long_work("working", unit) as report:
        for clock.now, done in steps.items():
            report(done, total)
        if note:
            write_note(note)


def test_a_pipe_gets_a_line_now_and_then_and_short_work_none(capsys: Capture) -> None:
    work("samples", 100, {0: 0, 1: 50, 2: 99})
    assert capsys.readouterr().err == ""
    work("bytes", 10 * 1024, {0: 0, 10: 1024, 20: 2048, 30: 3072, 60: 6144})
    assert capsys.readouterr().err.splitlines() == [
        "working: 2.0 KiB of 10.0 KiB, 20 s so far, about 1 min 20 s left",
        "working: 6.0 KiB of 10.0 KiB, 1 min 0 s so far, about 40 s left",
    ]


def test_a_terminal_gets_one_line_that_goes_away(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    work("samples", 100, {0: 0, 1: 10, 2: 20})
    assert capsys.readouterr().err.split("\r\x1b[K") == [
        "",
        "working: 20 of 100 samples, 2 s so far, about 8 s left",
        "",
    ]
    work("seconds", 7200, {0: 0}, note="a note")
    assert capsys.readouterr().err.split("\r\x1b[K") == ["", "working: about 2 h 0 min left", "a note\n"]


def test_predict_reports_its_rows_unless_json_is_asked_for(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports = []
    monkeypatch.setattr("fogctl.session.TimeLeftLine", lambda: reports.append)
    np.save(tmp_path / "rows.npy", np.full((5000, 2), 1e8))
    arguments = ("predict", write_result(tmp_path), str(tmp_path / "rows.npy"))
    assert run(capsys, *arguments, "--json")[0] == 0 and not reports
    assert run(capsys, *arguments)[0] == 0
    assert reports == [
        Progress("predicting", 4096, 5000, "samples"),
        Progress("predicting", 5000, 5000, "samples"),
        None,
    ]


def test_an_upload_reports_what_the_coordinator_has() -> None:
    states = [UploadState(state="receiving", have_bytes=4), UploadState(state="stored", have_bytes=10)]
    client = SimpleNamespace(session="s", ask=lambda request: states.pop(0), now=iter(range(100)).__next__)
    reports = []
    with listening(reports.append):
        upload(client, bytes(10))
    assert reports == [Progress("uploading", 4, 10, "bytes"), None]
