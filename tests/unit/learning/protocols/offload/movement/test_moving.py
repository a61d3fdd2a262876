"""Ops that share out arriving rows: each row stays, is sent or is discarded, once; and each is processed once."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from msgspec.structs import replace

from fog_common.errors import OpError, Refused
from fog_learning.core.torch_weights import Weights
from fog_learning.data.splits.arrivals import arrival_counts
from fog_learning.job.sections import Arrivals, Data, Privacy
from fog_learning.protocols.offload.movement.row_ops import check_rows, receive_rows, train_interval
from fog_learning.training.backends.torch import TorchBackend
from support.backends import JOB, backend_for, initial_weights_of, weights_equal

ARRIVE = Arrivals(10)
MOVING = replace(JOB, data=replace(JOB.data, arrive=ARRIVE), privacy=Privacy(share_samples=True))


def flows(sent: dict[int, float], discarded: float = 0.0) -> Weights:
    return Weights(
        {
            "to": torch.tensor(list(sent), dtype=torch.int64),
            "sent": torch.tensor(list(sent.values()), dtype=torch.float64),
            "discarded": torch.tensor(discarded, dtype=torch.float64),
        }
    )


def received(
    backend: TorchBackend, slot: int, last: int = 10, **inputs: Any
) -> tuple[dict[str, Any], dict[str, float]]:
    return receive_rows(backend, f"t{slot}", inputs, {"slot": slot, "first": 1, "last": last})


def test_each_row_is_either_kept_sent_or_discarded():
    backend = backend_for(MOVING)
    rows = backend.rows.train(0)
    outputs, numbers = received(backend, 0, flows=flows({2: 0.3, 3: 0.2}, 0.1))
    counts = arrival_counts(len(rows), ARRIVE, JOB.seed, 0)
    assert (
        numbers["arrived"]
        == counts.sum()
        == numbers["kept"] + numbers["rows2"] + numbers["rows3"] + numbers["discarded"]
    )
    transfers = {slot: outputs[f"to{slot}"] for slot in (2, 3)}
    assert (
        len(outputs["kept"]["row"]) == numbers["kept"]
        and sum(len(transfer["y"]) for transfer in transfers.values()) == numbers["rows2"] + numbers["rows3"]
    )
    for fraction, count in (
        (0.4, numbers["kept"]),
        (0.3, len(transfers[2]["y"])),
        (0.2, len(transfers[3]["y"])),
        (0.1, numbers["discarded"]),
    ):
        assert abs(count - fraction * counts.sum()) <= 2
    known = {(row.tobytes(), int(y)) for row, y in zip(rows.x.numpy(), rows.y, strict=True)}
    assert {
        (row.tobytes(), int(y))
        for transfer in transfers.values()
        for row, y in zip(transfer["x"].numpy(), transfer["y"], strict=True)
    } <= known


def test_without_a_plan_all_rows_stay():
    outputs, numbers = received(backend_for(MOVING), 1)
    assert set(outputs) == {"kept"} and numbers["kept"] == numbers["arrived"] > 0


def test_rows_stay_without_consent():
    backend = backend_for(replace(MOVING, privacy=Privacy()))
    assert received(backend, 0)[1]["kept"] > 0
    with pytest.raises(Refused, match="share_samples"):
        received(backend, 0, flows=flows({1: 0.5}))


def test_rows_are_processed_once_and_one_interval_later_elsewhere():
    backend = backend_for(MOVING)
    kept = received(backend, 0)[0]["kept"]
    transfer = received(backend, 1, last=4, flows=flows({0: 0.5}))[0]["to0"]
    weights, opt, total = initial_weights_of(backend), None, 0
    for interval in range(1, 11):
        inputs = {"weights": weights, "kept": kept, "from1.1": transfer} | ({} if opt is None else {"opt": opt})
        outputs, numbers = train_interval(
            backend,
            "t0",
            inputs,
            {"slot": 0, "first": interval, "interval": interval, "since1.1": interval - 1, "last1.1": 10},
        )
        local, sent = int((kept["interval"] == interval).sum()), int((transfer["interval"] == interval - 1).sum())
        assert numbers["examples"] == local + sent
        assert weights_equal(outputs["weights"], weights) == (local + sent == 0)
        weights, opt, total = outputs["weights"], outputs.get("opt", opt), total + local + sent
    assert total == len(kept["row"]) + len(transfer["y"])
    late = train_interval(
        backend,
        "t0",
        {"weights": weights, "kept": kept, "from1.1": transfer},
        {"slot": 0, "first": 11, "interval": 11, "since1.1": 1, "last1.1": 10, "examples": 5},
    )
    assert late[1]["examples"] == 5 + len(transfer["y"])


def test_transferred_rows_train_like_local_rows():
    """Whoever processes rows, the step is the same."""
    backend = backend_for(
        replace(
            MOVING, train=replace(JOB.train, batch_size=10_000), data=replace(MOVING.data, arrive=Arrivals(1, "steady"))
        )
    )
    weights, nothing = initial_weights_of(backend), received(backend, 0)[0]["kept"]
    kept, transfer = (
        received(backend, 1, last=1)[0]["kept"],
        received(backend, 1, last=1, flows=flows({0: 1.0}))[0]["to0"],
    )
    there = train_interval(backend, "t1", {"weights": weights, "kept": kept}, {"slot": 1, "first": 1, "interval": 1})[
        0
    ]["weights"]
    inputs = {
        "weights": weights,
        "kept": Weights({name: each[:0] for name, each in nothing.items()}),
        "from1.1": transfer,
    }
    here = train_interval(backend, "t0", inputs, {"slot": 0, "first": 2, "interval": 2, "since1.1": 1, "last1.1": 10})[
        0
    ]["weights"]
    assert all(torch.allclose(here[name], there[name], atol=1e-6) for name in there)
    assert not weights_equal(there, weights)


def test_rows_that_pass_the_check_can_be_trained_on():
    backend = backend_for(MOVING)
    kept = received(backend, 0)[0]["kept"]
    transfer = received(backend, 1, last=4, flows=flows({0: 0.5}))[0]["to0"]
    odd = Weights({**transfer, "y": transfer["y"].unsqueeze(1)})
    intervals = {"first": 1, "last": 4}
    for rows in (transfer, odd):
        check_rows(backend, "t0", {"rows": rows}, intervals)
        inputs = {"weights": initial_weights_of(backend), "kept": kept, "from1.1": rows}
        train_interval(backend, "t0", inputs, {"slot": 0, "first": 1, "interval": 5, "since1.1": 1, "last1.1": 4})
    for wrong in (
        {"interval": transfer["interval"] + 9},
        {"interval": transfer["interval"][1:]},
        {"x": transfer["x"][:, :, 1:]},
    ):
        with pytest.raises(OpError, match=r"^rows "):
            check_rows(backend, "t0", {"rows": Weights({**transfer, **wrong})}, intervals)


def test_a_loss_that_is_not_finite_is_an_error():
    backend = backend_for(replace(MOVING, train=replace(JOB.train, lr=1e30)))
    kept, weights = received(backend, 0)[0]["kept"], initial_weights_of(backend)

    def train() -> None:
        now = weights
        for interval in range(1, 11):
            now = train_interval(
                backend, "t0", {"weights": now, "kept": kept}, {"slot": 0, "first": interval, "interval": interval}
            )[0]["weights"]

    with pytest.raises(OpError, match=r"lower train\.lr"):
        train()


def test_rows_appended_to_the_files_arrive_once(tmp_path: Path):
    """A sensor appends to its file while the job runs."""
    rows = [f"{x},{x * x},{'up' if x % 2 else 'down'}" for x in range(40)]
    (tmp_path / "test.csv").write_text("\n".join(["a,b,label", *rows[:10]]))
    (tmp_path / "train.csv").write_text("\n".join(["a,b,label", *rows[:10]]) + "\n")
    job = replace(MOVING, data=Data("sensor", local=True, arrive=Arrivals(rate="live")))
    backend = backend_for(job, 1, paths={"sensor": str(tmp_path)})
    numbers, seen = {"known": 0.0}, []
    for until in (10, 10, 25, 40):
        with (tmp_path / "train.csv").open("a") as file:
            file.write("".join(f"{row}\n" for row in rows[len(seen) : until] if until > 10))
        outputs, numbers = receive_rows(
            backend, "t0", {}, {"slot": 0, "first": 1, "last": 5, "known": numbers["known"]}
        )
        new = outputs["kept"]["row"].tolist()
        assert len(new) == until - len(seen) and numbers["known"] == until
        seen += new
    assert seen == list(range(40))
