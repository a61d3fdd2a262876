"""The jobs of `make digests` cover what they promise, and the comparison gives the right verdicts."""

from __future__ import annotations

from typing import get_args, get_type_hints

import numpy as np
import pytest
from bench.digests.jobs import JOBS, TIMING_DEPENDENT_JOBS, spec_of
from bench.digests.report import DIFFERENT, EQUAL, FAILED, NOT_COMPARED, compare, has_passed
from bench.digests.trees import Outcome, digest_of
from safetensors.numpy import save

from fog_learning.core.registry import METHODS
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.compression import PARAMETERISED_CODECS
from fog_learning.validation.job_reader import job_from, resolve_method

SPECS = [spec_of(name) for name in JOBS]
ONE, OTHER = (save({"w": np.array([value], np.float32)}) for value in (1, np.nextafter(np.float32(1), np.float32(2))))


def test_every_training_method_has_a_job() -> None:
    training = {name for name, method in METHODS.items() if not (method.serves or method.registered)}
    assert {spec["method"]["name"] for spec in SPECS} == training, "add a job to bench/digests/jobs.py"


def test_every_job_is_valid() -> None:
    assert [resolve_method(job_from(spec))[0].name for spec in SPECS] == [spec["method"]["name"] for spec in SPECS]
    assert JOBS.keys() >= TIMING_DEPENDENT_JOBS


def test_every_robust_rule_and_codec_has_a_job() -> None:
    rules = set(get_args(get_type_hints(Aggregation)["rule"])) - {"each"}  # that one only serves a user's strategy
    assert {spec.get("aggregation", {"rule": "mean"})["rule"] for spec in SPECS} == rules
    choices = [spec["compression"]["up"] for spec in SPECS if "compression" in spec]
    assert {codec for choice in choices if isinstance(choice, dict) for codec in choice} >= set(PARAMETERISED_CODECS)


def test_a_digest_ignores_the_header() -> None:
    assert digest_of(save({"w": np.ones(1, np.float32)}, {"version": "9"})) == digest_of(ONE) != digest_of(OTHER)


@pytest.mark.parametrize(
    ("here", "base", "verdict", "reason"),
    [
        (Outcome(ONE, (ONE, OTHER)), Outcome(ONE, (ONE, OTHER)), EQUAL, ""),
        (Outcome(ONE), Outcome(OTHER), DIFFERENT, "the shared model"),
        (Outcome(ONE, (ONE, ONE)), Outcome(ONE, (ONE, OTHER)), DIFFERENT, "1 of 2 personalised models"),
        (Outcome(ONE), Outcome(ONE, (ONE,)), DIFFERENT, "0 personalised models, the base has 1"),
        (Outcome(ONE), Outcome(error="unknown key"), NOT_COMPARED, "the base cannot run it: unknown key"),
        (Outcome(error="broken"), Outcome(error="broken"), FAILED, "broken"),
    ],
    ids=range(6),
)
def test_each_pair_of_outcomes_gets_its_verdict_and_reason(
    here: Outcome, base: Outcome, verdict: str, reason: str
) -> None:
    assert compare(here, base) == (verdict, reason)


def test_a_comparison_passes_only_if_something_is_equal_and_nothing_is_wrong() -> None:
    assert has_passed([EQUAL, NOT_COMPARED])
    assert not any(map(has_passed, ([NOT_COMPARED], [EQUAL, DIFFERENT], [EQUAL, FAILED])))
