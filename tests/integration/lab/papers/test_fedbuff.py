"""The experiment `fedbuff`, on digits."""

from __future__ import annotations

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.stragglers import fedbuff
from fog_lab.papers.stragglers.fedbuff_runs import StragglerFleet


def test_a_buffer_does_not_wait_for_the_stragglers_that_a_quorum_needs() -> None:
    fleet = StragglerFleet(data="digits", hidden=16, nodes=8, stragglers=3, flops=1e7, steps=5, lr=0.3)
    outcome = fedbuff.run(ExperimentSettings(seeds=1), fleet, {"iid": 0.7}, untargeted_evaluations=2)
    seconds = {row.column: row.ours for row in outcome.rows if row.unit == "s"}
    assert (ours := seconds[fedbuff.BUFFERED]) and (other := seconds[fedbuff.SYNC]) and ours < other / 2
    assert outcome.findings[0].startswith("holds: iid") and f"mean {ours / other:.2f}" in outcome.findings[0]
