"""The test rows with which a node without training data evaluates a multi-source model."""

from __future__ import annotations

from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import load_job
from support.paths import TESTS


def test_views_of_the_test_part_are_not_read_again_after_an_assignment():
    backend = TorchBackend(load_job(TESTS.parent / "examples" / "fpl.yaml"), {}, 5)
    rows = backend.rows.held_out(2)
    backend.assign({}, 5)
    assert backend.rows.held_out(2) is rows
