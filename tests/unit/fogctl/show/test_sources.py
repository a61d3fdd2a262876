"""What each source of a model is worth, as fogctl says it."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.wire.api.fleet import OverviewJob, PlaneBytes
from fog_common.wire.api.jobs import Energy, MetricInfo, SourceInfo
from fogctl.commands.top import job_note
from fogctl.show.sources import MAX_SOURCES_SHOWN, gain_text, source_rows
from fogctl.show.watch import job_status_lines, summary_lines
from support.statuses import status_of

ACCURACY = MetricInfo(name="accuracy", title="accuracy on held-out data", most=1.0)
RMSE = MetricInfo(name="rmse", title="rmse (root mean squared error) on held-out data", better="less")
DELAY = MetricInfo(name="delay", title="delay of an answer", unit="s", better="less")
CAMERAS = (
    SourceInfo(name="camera-4", node="pi-4", round=20, adds=0.0031, share=0.08, bytes_ratio=0.21, present=True),
    SourceInfo(
        name="camera-1",
        node="pi-1",
        round=20,
        adds=0.123,
        share=0.5,
        bytes_ratio=0.42,
        serves=("junction",),
        present=True,
    ),
    SourceInfo(name="camera-2", node="pi-2", bytes_ratio=0.2, present=False),
)


def test_the_summary_shows_gain_and_cost_of_each_source_best_first():
    status = status_of("finished", 3, headline=(ACCURACY,), sources=CAMERAS)
    assert [line for line in summary_lines(status, details=False) if line.startswith("source")] == [
        "source camera-1            adds 12.3 points, costs at most 42 % of the bytes",
        "source camera-4            adds 0.3 points, costs 21 % of the bytes",
        "source camera-2            contribution unknown, costs 20 % of the bytes, not in the last round",
    ]
    assert [line.split("  ")[-1].strip() for line in job_status_lines(status) if line.startswith("  source")] == [
        (
            "adds 12.3 points, costs at most 42 % of the bytes, has 50 % of the weights (pi-1, "
            "which serves junction, too; round 20)"
        ),
        "adds 0.3 points, costs 21 % of the bytes, has 8 % of the weights (pi-4; round 20)",
        "contribution unknown, costs 20 % of the bytes, not in the last round (pi-2)",
    ]
    assert not [line for line in summary_lines(status_of("finished", 3)) if "source" in line]


def test_only_a_ratio_metric_shows_its_gain_in_points():
    assert gain_text(-0.0001, ACCURACY) == "adds 0.0 points"
    assert gain_text(-0.02, ACCURACY) == "adds -2.0 points"
    assert gain_text(0.01234567, RMSE) == "improves rmse by 0.01235"
    assert gain_text(1e30, RMSE) == "improves rmse by 1e+30"
    assert gain_text(75.0, DELAY) == "improves delay by 1 min 15 s"


def test_of_many_sources_the_best_and_the_worst_are_shown():
    many = [replace(CAMERAS[0], name=f"camera-{number}", adds=number / 100) for number in range(30)]
    rows = source_rows(many, (ACCURACY,))
    assert len(rows) == MAX_SOURCES_SHOWN + 1
    assert (rows[0][0], rows[MAX_SOURCES_SHOWN // 2], rows[-1][0]) == (
        "source camera-29",
        ("18 more sources", "--json names them"),
        "source camera-0",
    )


def test_top_names_the_best_and_the_worst_source_in_the_line_of_the_job():
    summary = {
        name: getattr(status_of("running", 2), name)
        for name in ("job", "name", "method", "state", "round", "rounds", "nodes", "why")
    }
    times = {"submitted_at": 0.0, "started_at": 1.0, "ended_at": None}
    job = OverviewJob(
        **summary,
        **times,
        line="round 3: computing",
        headline=(ACCURACY,),
        recent={},
        bytes=PlaneBytes(),
        energy_j=Energy(),
        budgets=(),
        sources=CAMERAS[1::-1],
    )
    assert job_note(job) == "round 3: computing; camera-1 adds 12.3 points, camera-4 adds 0.3 points"
    assert job_note(replace(job, sources=())) == "round 3: computing"
