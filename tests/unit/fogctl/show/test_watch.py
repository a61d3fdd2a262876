"""The progress of a job as fogctl shows it."""

from __future__ import annotations

import io
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, JobFailed, TimedOut, Unreachable
from fog_common.wire.api.jobs import Energy, JobStatus, MetricInfo, RoundInfo
from fog_common.wire.api.plans import MeasuredStepCosts, PlanInfo, PlanReport, StepBytes
from fog_common.wire.api.requests import ApiRequest, ReadJob, ReplyBody
from fogctl.show.output import Output
from fogctl.show.watch import JobProgressView, job_status_lines, prediction_rows, summary_lines
from fogctl.watching import follow_job
from foglearn.job_polling import require_finished
from support.statuses import status_of, wait_status


class Coordinator:
    """Answers job.status with one status after the other, each with only the rounds asked for."""

    def __init__(self, *statuses: JobStatus | Exception) -> None:
        self.statuses = list(statuses)

    def ask(self, request: ApiRequest[ReplyBody]) -> ReplyBody:
        assert isinstance(request, ReadJob)
        status = self.statuses.pop(0) if len(self.statuses) > 1 else self.statuses[0]
        if isinstance(status, Exception):
            raise status
        return replace(status, history=tuple(entry for entry in status.history if entry.round > request.after))


def watched(*statuses: JobStatus | Exception, json: bool = False, **options: Any) -> JobStatus:
    return follow_job(Coordinator(*statuses), "digits-1", Output(json=json), sleep=lambda seconds: None, **options)


@pytest.mark.parametrize("json", [False, True])
def test_each_note_is_printed_once_when_the_nodes_have_checked_their_data(
    capsys: pytest.CaptureFixture[str], json: bool
) -> None:
    late_note = "pi-3: 7 lines are left out"
    end = watched(
        status_of("preparing", 0, notes=("pi-1: 2 lines are left out",)),
        status_of("running", 1, notes=("pi-1, pi-2: 2 lines are left out",)),
        status_of("finished", 3, notes=("pi-1, pi-2, pi-3: 2 lines are left out", late_note)),
        json=json,
    )
    printed = [line for line in capsys.readouterr().err.splitlines() if line.startswith("note: ")]
    assert printed == ([] if json else ["note: pi-1, pi-2: 2 lines are left out", f"note: {late_note}"])
    assert f"  note: {late_note}" in job_status_lines(end)


def test_a_round_of_one_node_has_one_update(capsys: pytest.CaptureFixture[str]) -> None:
    status = status_of("finished", 1)
    watched(replace(status, history=(replace(status.history[0], updates=1),)))
    assert "  1 update  " in capsys.readouterr().out


def test_each_round_and_each_long_wait_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    update = "3 of 4 updates, waiting for pi-3, closes in"
    end = watched(
        status_of("preparing", 0, waits=[wait_status("waiting for pi-3: its worker is not started yet", 0.0)]),
        status_of("preparing", 0, waits=[wait_status("waiting for pi-3: its worker is not started yet", 4.0)]),
        status_of("preparing", 0, waits=[wait_status("waiting for pi-3: its worker is not started yet", 5.0)]),
        status_of("running", 1, waits=[wait_status(update, 0.5, 20.0)]),
        status_of("running", 2, waits=[wait_status(update, 4.0, 20.0)]),  # too short to mention
        status_of("running", 2, waits=[wait_status(update, 12.0, 12.0)]),
        status_of("running", 2, waits=[wait_status(update, 13.0, 11.0)]),
        status_of("finished", 3, line="finished after 3 of 3 rounds"),
    )
    assert [entry.round for entry in end.history] == [1, 2, 3]
    assert capsys.readouterr().out.splitlines() == [
        "workers start",
        "waiting for pi-3: its worker is not started yet for 4 s",
        "training begins",
        "round 1/3  accuracy 0.9000  training loss 0.5000  4 updates  so far 2.0 KiB, 1.5 s",
        "round 2/3  accuracy 0.9000  training loss 0.5000  4 updates  so far 4.0 KiB, 3.0 s",
        "3 of 4 updates, waiting for pi-3, closes in 12 s at the latest (for 12 s so far)",
        "round 3/3  accuracy 0.9000  training loss 0.5000  4 updates  so far 6.0 KiB, 4.5 s",
        "finished after 3 of 3 rounds",
    ]


FETCHING = "waiting for pi-1, pi-2: worker queued: fetching file f9d803896d6b of 88.3 MB"


def test_an_ordinary_start_is_told_in_plain_words(capsys: pytest.CaptureFixture[str]) -> None:
    starting = wait_status("waiting for cloud-1: worker starting", 4.0)
    watched(
        status_of("preparing", 0, waits=[wait_status(FETCHING, 3.0), starting]),
        status_of("preparing", 0, waits=[wait_status(FETCHING, 4.0)]),
        status_of("preparing", 0, waits=[starting]),
        status_of("running", 0),
        status_of("finished", 3),
    )
    assert capsys.readouterr().out.splitlines()[:3] == [
        "workers start",
        "the nodes download the files that the job needs",
        "training begins",
    ]


@pytest.mark.parametrize(
    ("what", "since_s"), [(FETCHING, 61.0), ("waiting for pi-1: worker queued: the disk is full", 4.0)]
)
def test_a_late_or_hindered_start_names_its_nodes(
    capsys: pytest.CaptureFixture[str], what: str, since_s: float
) -> None:
    watched(status_of("preparing", 0, waits=[wait_status(what, since_s)]), status_of("finished", 3))
    assert what in capsys.readouterr().out


def test_rounds_in_the_initial_status_are_not_printed_again(capsys: pytest.CaptureFixture[str]) -> None:
    known = status_of("running", 2)
    end = watched(known, status_of("finished", 3, line="finished after 3 of 9 rounds"), initial_status=known)
    assert [entry.round for entry in end.history] == [1, 2, 3]
    lines = capsys.readouterr().out.splitlines()
    assert [line.partition("  ")[0] for line in lines] == ["round 3/3", "finished after 3 of 9 rounds"]


def test_a_status_repeats_no_wait_or_problem() -> None:
    waits = [wait_status("1 of 2 updates, waiting for pi-2", 0.0)]
    lines = list(
        job_status_lines(status_of("running", 2, waits=waits, line="round 3: 1 of 2 updates, waiting for pi-2"))
    )
    assert lines[:2] == ["digits-1 (fedavg): running, round 2", "  1 of 2 updates, waiting for pi-2"]
    lines = list(
        job_status_lines(
            status_of(
                "failed",
                0,
                problems=["pi-1: no data", "pi-2: no file"],
                line="failed after 0 of 3 rounds: pi-1: no data; pi-2: no file",
            )
        )
    )
    assert lines[:3] == [
        "digits-1 (fedavg): failed after 0 of 3 rounds",
        "  problem: pi-1: no data",
        "  problem: pi-2: no file",
    ]


def test_the_line_of_a_round_waits_for_its_bytes(capsys: pytest.CaptureFixture[str]) -> None:
    early = status_of("running", 1)
    watched(replace(early, history=(replace(early.history[0], bytes=7, counted="pending"),)), status_of("finished", 3))
    (line,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("round 1/"))
    assert "2.0 KiB" in line


def test_many_waits_are_counted(capsys: pytest.CaptureFixture[str]) -> None:
    waits = [wait_status(f"waiting for pi-{n}", 9.0) for n in range(1, 6)]
    watched(status_of("waiting_nodes", 0, waits=waits), status_of("finished", 3, line="finished"))
    assert (
        capsys.readouterr().out.splitlines()[1]
        == "waiting for pi-1 for 9 s; waiting for pi-2 for 9 s; waiting for pi-3 for 9 s; and 2 more"
    )


def test_the_live_view_shows_rounds_waits_and_problems() -> None:
    from rich.console import Console

    view = JobProgressView(Output(json=True))
    status = status_of(
        "running",
        2,
        waits=[wait_status("1 of 4 updates, closes in", 18.0, 12.0)] * 9,
        problems=["pi-2: disk full [red]"],
    )
    view.show(status)
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(view.render(status))
    text = console.export_text()
    for part in (
        "digits-1 fedavg",
        "round 2/3",
        "0.9000",
        "closes in 12 s at the latest",
        "and 3 more",
        "pi-2: disk full [red]",
    ):
        assert part in text


def test_json_mode_prints_no_progress(capsys: pytest.CaptureFixture[str]) -> None:
    watched(status_of("running", 1), status_of("finished", 3), json=True)
    assert capsys.readouterr().out == ""


def test_a_restarting_coordinator_is_waited_for_but_not_for_ever() -> None:
    assert (
        watched(status_of("running", 1), Unreachable("gone"), Unreachable("gone"), status_of("finished", 3)).round == 3
    )
    times = iter(range(0, 1000, 40))
    with pytest.raises(Unreachable):
        watched(*[Unreachable("gone")] * 5, clock=lambda: float(next(times)))


def test_watching_ends_at_the_given_timeout() -> None:
    times = iter(range(0, 1000, 4))
    with pytest.raises(TimedOut, match="digits-1 is still running after 10 s"):
        watched(*[status_of("running", 1)] * 9, timeout_s=10.0, clock=lambda: float(next(times)))


def test_a_job_that_did_not_finish_raises_the_error_for_its_outcome() -> None:
    assert require_finished(status_of("finished", 3)).round == 3
    with pytest.raises(JobFailed, match="digits-1 failed in round 2 of 3: disk full"):
        require_finished(status_of("failed", 2, why="disk full"))
    with pytest.raises(JobFailed, match="digits-1 was cancelled in round 2 of 3"):
        require_finished(status_of("cancelled", 2))
    problems = ["pi-1, pi-3: no data set mnist", "pi-2: lenet5 does not fit"]
    with pytest.raises(ConfigError, match=r"^digits-1: pi-1, pi-3: no data set mnist; pi-2: lenet5 does not fit$"):
        require_finished(status_of("failed", 0, started_at=None, problems=problems, refused=True))
    crashed = ["pi-1: its worker ended 5 times: exit code 1: no space left"]
    with pytest.raises(JobFailed, match=r"^digits-1 failed before its first round: pi-1: its worker ended 5 times"):
        require_finished(status_of("failed", 0, started_at=None, problems=crashed, why=crashed[0]))


def test_a_status_shows_its_waits_and_the_source_of_its_energy_value() -> None:
    lines = list(
        job_status_lines(
            status_of("running", 2, waits=[wait_status("3 of 4 updates, waiting for pi-3, closes in", 8.0, 12.0)])
        )
    )
    assert lines[1] == "  3 of 4 updates, waiting for pi-3, closes in 12 s at the latest (for 8 s so far)"
    assert any(line.endswith("12.0 J (modelled)") for line in lines)
    unknown = summary_lines(status_of("finished", 3, energy_j=Energy(), metrics={}))
    assert ["energy", "unknown"] in [line.split() for line in unknown]
    assert not any("accuracy" in line for line in unknown)


PREDICTED = PlanInfo(
    title="cut after c1",
    settings={},
    places={},
    step_s=0.012,
    step_bytes=1.0,
    step_joules=1.0,
    round_steps=1.0,
    total_s=1.0,
    value=1.0,
    parts=(),
    guessed=(),
    assumed=(),
)


@pytest.mark.parametrize(("measured_s", "error"), [(0.012, "+0 %"), (0.048, "-75 %")])
def test_the_prediction_error_is_hidden_only_when_messaging_dominates_the_prediction(
    measured_s: float, error: str
) -> None:
    def line(messaging_s: float) -> str:
        predicted, measured = replace(PREDICTED, messaging_s=messaging_s), MeasuredStepCosts(step_s=measured_s, steps=9)
        return prediction_rows(
            PlanReport(predicted=predicted, runner_up=None, measured=measured, error=0.012 / measured_s - 1)
        )[-1][1]

    assert line(0.005).endswith(f"measured, 12.0 ms predicted ({error})")
    assert line(0.007).endswith("measured, 12.0 ms predicted, dominated by messaging")


def test_the_summary_names_its_metrics_and_shows_predictions_only_with_details() -> None:
    plan = PlanReport(predicted=PREDICTED, runner_up=None, measured=None, error=None)
    status = status_of("finished", 3, plan=plan, step_bytes=StepBytes(steps=3, formula=1000.0, paper=500.0))
    short, detailed = "\n".join(summary_lines(status, details=False)), "\n".join(summary_lines(status))
    assert "accuracy on held-out data" in short and "training loss" in short
    assert "predicted" not in short and "formula" not in short and "paper" not in short and "tensors alone" not in short
    assert "12.0 ms predicted" in detailed and "paper's formula gives 500 B" in detailed and "tensors alone" in detailed


def test_a_primary_metric_other_than_accuracy_is_shown_with_its_unit() -> None:
    primary_metrics = (MetricInfo(name="delay_s", title="delay of an answer", unit="s", better="less"),)
    history = (
        RoundInfo(round=1, wall_s=1.5, updates=4, examples=4, bytes=2048, numbers={"delay_s": 75.0, "other": 1.0}),
    )
    status = status_of("running", 1, headline=primary_metrics, metrics={"delay_s": 75.0}, history=history)
    assert any(line.split() == ["delay", "of", "an", "answer", "1", "min", "15", "s"] for line in summary_lines(status))
