"""The experiment `compression`, on a tiny fleet."""

from __future__ import annotations

import pytest

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.compression import codecs
from fog_lab.papers.compression.runs import DENSE, CodecPair, CompressionSetup
from fog_learning.core.costs.codec_sizes import payload_bytes
from fog_learning.job.compression_scheme import Scheme

TINY = CompressionSetup(data="digits", model={"name": "mlp", "hidden": [32]}, nodes=2, steps=5, rounds=4)
SHAPES = [(32,), (32, 64), (10,), (10, 32)]
BITS = CodecPair("quantize 4")


def test_a_run_ends_at_its_target_and_does_not_count_the_initial_model():
    run = TINY.simulate(BITS, 0.6, 0)
    rounds, last = len(run.accuracies), run.link_bytes[-1]
    assert 1 < rounds == run.rounds_to_accuracy(0.6) < TINY.rounds
    one = payload_bytes(Scheme("quantize", 4), SHAPES)
    assert (last.up, last.down) == pytest.approx((rounds * one, (rounds - 1) * one), rel=0.02)
    assert last.wire > last.payload


def test_a_goal_counts_only_codecs_that_reach_the_target_accuracy():
    thin = CodecPair("ternary 0.001")
    comparison = codecs.CodecComparison("iid", 0.6, 20, {DENSE: (None, None), BITS: (None, None), thin: (None, None)})
    outcome = codecs.run(ExperimentSettings(seeds=1), TINY, [comparison], [thin])
    assert outcome.findings[0].startswith("DOES NOT HOLD: iid, to 0.6: at least 20 times less payload (4 bits: ")
    assert [row.note for row in outcome.rows if row.row == "iid, ternary 1/1000"] == ["0 of 1 seeds reach the target"]
