"""The torch-free stand-in: its arithmetic can be predicted, so that tests of the rest can check every number."""

from __future__ import annotations

import random
from array import array

import pytest

from fog_common.errors import OpError, WireError
from fog_learning.job.sections import JobFile
from fog_testkit.standins.integers import StandinBackend, Value, examples, training_increment

JOB = JobFile(name="chaos", method={"name": "fedavg"}, model={"name": "mlp"})


def expected(rounds: int, slots: range) -> int:
    """Every number of the weights after so many rounds in which exactly these slots were averaged."""
    value = 0
    for round in range(1, rounds + 1):
        value = sum(examples(slot) * (value + training_increment(slot, round)) for slot in slots) // sum(
            map(examples, slots)
        )
    return value


def test_a_job_ends_with_the_expected_number_whatever_the_order():
    backend = StandinBackend(JOB, {f"t{slot}": slot for slot in range(9)}, 9, size=5)
    weights = backend.run("init", "server", {}, {})[0]["weights"]
    rng = random.Random(1)
    for round in range(1, 8):
        total = None
        for slot in rng.sample(range(9), 9):
            outputs, numbers = backend.run("train", f"t{slot}", {"weights": weights}, {"round": round, "slot": slot})
            assert numbers["examples"] == examples(slot)
            sent = backend.decode(bytes(backend.encode(outputs["weights"])))
            total = backend.run("accumulate", "server", {"sum": total, "add": sent}, {"n": numbers["examples"]})[0][
                "sum"
            ]
        weights = backend.run("mean", "server", {"sum": total}, {})[0]["weights"]
    assert list(weights.values) == [expected(7, range(9))] * 5
    assert expected(7, range(9)) != expected(7, range(8)) != expected(6, range(9))


def test_a_sum_of_partial_sums_equals_the_flat_sum():
    backend = StandinBackend(JOB, {}, 4, size=3)
    weights = backend.run("init", "server", {}, {})[0]["weights"]
    trained = [
        backend.run("train", "t", {"weights": weights}, {"round": 1, "slot": slot})[0]["weights"] for slot in range(4)
    ]

    def add(total: object, value: object, n: float) -> object:
        return backend.run("accumulate", "s", {"sum": total, "add": value}, {"n": n})[0]["sum"]

    flat = add(add(add(add(None, trained[0], 1), trained[1], 2), trained[2], 3.5), trained[3], 4)
    tree = add(
        add(None, add(add(None, trained[3], 4), trained[0], 1), 0), add(add(None, trained[2], 3.5), trained[1], 2), 0
    )
    assert flat == tree
    assert (
        backend.run("evaluate", "s", {"weights": backend.run("mean", "s", {"sum": flat}, {})[0]["weights"]}, {})[1][
            "accuracy"
        ]
        > 0.5
    )


def test_a_consensus_on_any_connected_graph_ends_with_the_mean():
    """Numbers as large as those of a long job, with a quotient that is a whole number and with others."""
    backend = StandinBackend(JOB, {}, 3, size=2)
    for models in ([500_000_000, 500_000_010, 500_000_020], [7, 7, 7], [3, 1_000_000, 12]):
        total = sum(examples(slot) * model for slot, model in enumerate(models)) // sum(
            examples(slot) for slot in range(3)
        )
        for weights, turns in (
            ([[1 / 3] * 3] * 3, 1),
            ([[0, 1 / 3, 0], [1 / 3, 0, 1 / 3], [0, 1 / 3, 0]], 80),
        ):  # all linked; a line
            masses = [float(examples(slot)) for slot in range(3)]
            values = [
                backend.run("pair", "t", {"weights": Value(array("q", [model] * 2))}, {"n": m})[0]
                for model, m in zip(models, masses, strict=True)
            ]
            for _ in range(turns):
                values = [
                    backend.run(
                        "mix",
                        "t",
                        {**own, **{f"from{j}": other["sent"] for j, other in enumerate(values)}},
                        {f"w{j}": w for j, w in enumerate(weights[i])},
                    )[0]
                    for i, own in enumerate(values)
                ]
                masses = [
                    m + sum(w * (other - m) for w, other in zip(weights[i], masses, strict=True))
                    for i, m in enumerate(masses)
                ]
            for own, m in zip(values, masses, strict=True):
                assert (
                    list(backend.run("settle", "t", {"value": own["value"]}, {"m": m, "of": 1})[0]["weights"].values)
                    == [total] * 2
                )


def test_a_neighbour_whose_numbers_do_not_fit_is_named():
    backend = StandinBackend(JOB, {}, 2, size=2)
    own = backend.run("pair", "t", {"weights": Value(array("q", [1, 1]))}, {"n": 10.0})[0]
    for bad in ([1], [1 << 61, 0]):
        outputs, numbers = backend.run(
            "mix", "t", {**own, "from0": own["sent"], "from1": Value(array("q", bad))}, {"w0": 0.5, "w1": 0.5}
        )
        assert numbers["bad"] == 2.0 and outputs["value"] == own["value"]


def test_bad_bytes_and_bad_inputs_are_refused():
    backend = StandinBackend(JOB, {}, 1, size=3)
    good = bytes(backend.encode(backend.run("init", "s", {}, {})[0]["weights"]))
    for bad in (b"", b"x" * 40, good[:-1], good + b"\0" * 8):
        with pytest.raises(WireError):
            backend.decode(bad)
    with pytest.raises(OpError, match="weights is not a value of weights"):
        backend.run("train", "t", {"weights": None}, {"round": 1, "slot": 0})
    with pytest.raises(OpError, match="no update to average"):
        backend.run("mean", "s", {"sum": None}, {})
    with pytest.raises(OpError, match="has no op 'dance'"):
        backend.run("dance", "s", {}, {})
