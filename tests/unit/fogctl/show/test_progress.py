"""Progress and its estimate, as plain lines and as a bar."""

from __future__ import annotations

import pytest

from fogctl.show.progress import ProgressView, WorkProgress


def test_the_estimate_leaves_out_start_up_and_resumed_work():
    work = WorkProgress("job", 0.0, 0.5).with_progress(100.0, 0.6, "", "")
    assert work.remaining_s(105.0) is None
    assert work.with_progress(110.0, 0.7, "", "").remaining_s(110.0) == pytest.approx(30.0)


def test_plain_lines_come_every_few_seconds_even_without_news(capsys: pytest.CaptureFixture[str]):
    clock = [0.0]
    view = ProgressView(lambda: clock[0])
    for clock[0], closed in enumerate([0, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 20, 20]):
        view.show("digits", closed / 20, f"round {closed} of 20")
        view.tick()
    printed, notes = capsys.readouterr()
    assert not printed
    assert notes.splitlines() == [
        "digits: round 0 of 20, 0 s so far",
        "digits: round 0 of 20, 5 s so far",
        "digits: round 5 of 20, 10 s so far, about 15 s left",
        "digits: round 20 of 20, took 12 s",
    ]


@pytest.mark.parametrize("terminal", ["xterm", "dumb"])
def test_a_terminal_gets_a_bar_if_it_can_draw_one(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, terminal: str
):
    monkeypatch.setenv("TERM", terminal)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    clock = [0.0]
    with ProgressView(lambda: clock[0]) as view:
        for closed in range(3):
            view.show("digits", closed / 4, f"round {closed} of 4")
            clock[0] += 10
        view.tick()
    notes = capsys.readouterr().err
    assert "30 s so far, about 40 s left" in notes
    assert ("━" in notes) == ("\x1b[?25h" in notes) == (terminal == "xterm")
