"""The README's claim that an unequal fleet is fast without a key, measured as `bench.unequal` does."""

import math

import pytest
from bench import unequal

WIFI = {"up_bytes_s": 3e6, "down_bytes_s": 4e6, "latency_s": 0.004}
THIN = {"up_bytes_s": 5e4, "down_bytes_s": 5e4, "latency_s": 0.04}


@pytest.mark.parametrize(("target", "seconds"), [(0.25, 1.0), (0.7, 3.0), (0.9, 4.0), (0.95, math.inf)])
def test_the_time_to_an_accuracy_is_that_of_its_first_crossing(target: float, seconds: float) -> None:
    assert unequal.seconds_to(target, [(2.0, 0.5), (4.0, 0.9), (6.0, 0.6)]) == pytest.approx(seconds)


def test_the_defaults_reach_the_accuracy_of_exact_training_in_a_third_of_its_time() -> None:
    job = {
        "name": "claim",
        "method": {"name": "fedavg"},
        "model": {"name": "mlp", "hidden": [384]},
        "data": {"name": "digits", "partition": {"kind": "dirichlet"}},
        "train": {"rounds": 15},
        "nodes": {"select": {"tier": unequal.TIERS}},
    }
    links = {"link": WIFI, "tiers": {"edge": {"link": THIN}, "thing": {"node": {"flops": 4e8}}}}
    case = unequal.Case("", job, links, {"groups": [{"tier": tier} for tier in unequal.TIERS]})
    exact, defaults = unequal.run(case, unequal.EXACT), unequal.run(case, {})
    target = unequal.TARGET_SHARE * unequal.final_accuracy(exact)
    assert unequal.seconds_to(target, defaults) <= unequal.seconds_to(target, exact) / 3
    # Two points, because one is less than four of the test images.
    assert unequal.final_accuracy(defaults) >= unequal.final_accuracy(exact) - 2 * unequal.MAX_LOSS
