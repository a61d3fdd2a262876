"""The experiment about rows that all nodes train on, small."""

from __future__ import annotations

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.fog.cache import CacheCase, run


def test_the_report_says_what_is_gained_for_how_many_bytes():
    case = CacheCase(
        data="digits", model={"name": "mlp"}, nodes=4, local_steps=2, rounds=(5, 10), shared_fractions=(0.05,)
    )
    outcome = run(ExperimentSettings(quick=True), case)
    found = {(row.row, row.column): row.ours for row in outcome.rows}
    assert {arm for arm, _ in found} == {"nothing is shared", "5% shared", "equal data"}
    size, pixels = found["5% shared", "rows up and down"], 72 * 64  # a twentieth of 1437 rows, one byte a pixel
    assert size is not None and 5 * pixels < size * 1e6 < 5 * 4 * pixels + 20_000, (
        "once up, and down to each of four nodes"
    )
    assert len(outcome.findings) == 2 and all("points per MB" in finding for finding in outcome.findings)
