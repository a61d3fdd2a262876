"""Tests of shared rows: each node gives a sample once, and a keeper checks the rows and forwards them where their
owners consent.
"""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
import torch
from msgspec.structs import replace

from fog_common.errors import ConfigError, OpError, Refused
from fog_common.runtime.delivery.consent_gate import RowPermissions
from fog_common.runtime.machine import Blob, Delivered, Joined, Started
from fog_common.wire.control.slots import Slots
from fog_common.wire.data.consent import NodeAllowList, RowTerms, SharingNode
from fog_learning.core.torch_weights import Weights
from fog_learning.job.sections import Data, Evaluation, JobFile, Partition, Privacy, SharedData, Train
from fog_learning.protocols.offload.sharing.keeper import INITIAL_TIMEOUT_S, RowKeeper
from fog_learning.protocols.offload.sharing.messages import RowSample, SharedRowSet, parse_set_name
from fog_learning.protocols.offload.sharing.ops import check_samples, sample_rows, share_rows
from fog_learning.protocols.offload.sharing.sharer import SampleSharer
from fog_learning.training.packed_rows import SharedRows
from fog_learning.validation.job_reader import job_from, resolve_method
from support.backends import JOB, backend_for
from support.inline import InlineRun

SHARING = replace(
    JOB,
    data=Data("digits", partition=Partition("shards"), shared=SharedData(0.1)),
    train=Train(rounds=4),
    evaluation=Evaluation("none"),
    privacy=Privacy(share_samples=True),
)
TREE = replace(SHARING, method={"name": "fog", "mode": "vertical"})
SLOTS = range(4)


def sharing(**keys: Any) -> JobFile:
    return replace(SHARING, data=replace(SHARING.data, shared=SharedData(0.1, **keys)))


def sampled(slot: int, job: JobFile = SHARING) -> dict[str, Weights]:
    return sample_rows(backend_for(job), f"t{slot}", {}, {"slot": slot})[0]


def bits(*slots: int) -> str:
    return Slots.of(*slots).bits().hex()


def consent(**terms: RowTerms) -> RowPermissions:
    """terms: of the nodes n0 … n3."""
    return RowPermissions(
        True, {slot: SharingNode(f"n{slot}", "s", terms.get(f"n{slot}", RowTerms())) for slot in SLOTS}
    )


def sets(
    may_move: RowPermissions, job: JobFile = SHARING, to: tuple[int, ...] = (0, 1, 2, 3)
) -> dict[int, tuple[set[int], Weights]]:
    """Receiver -> (owners of its set, the set)."""
    samples = {slot: sampled(slot, job) for slot in SLOTS}
    inputs = {f"slot{slot}": value["rows"] for slot, value in samples.items()} | {
        f"labels{slot}": samples[slot]["labels"] for slot in to
    }
    outputs, _ = share_rows(backend_for(job), "keeper", {**inputs, "may_move": may_move}, {"to": bits(*to)})
    named = [(*parse_set_name(name), value) for name, value in outputs.items()]
    return {receiver: (set(owners), value) for receivers, owners, value in named for receiver in receivers}


def test_a_sample_is_as_balanced_across_classes_as_the_data_allow():
    backend = backend_for(SHARING)
    for slot in SLOTS:
        value, own = sampled(slot), backend.rows.train(slot)
        there = own.y.bincount(minlength=10)
        taken = value["rows"][f"{slot}.y"].long().bincount(minlength=10)
        assert int(taken.sum()) == -(-len(own) // 10) and value["labels"]["counts"].tolist() == there.tolist()
        short = there[there > 0].clamp(max=int(taken.max()))
        assert (taken[there > 0] >= torch.minimum(short, taken.max() - 1)).all()


def test_the_size_of_a_sample_is_limited():
    job = sharing(most_mb=4 * 20 * 64 / 1e6)
    few = sampled(0, job)["rows"]
    assert len(few["0.y"]) <= 20
    check_samples(backend_for(job), "keeper", {"rows": few}, {"owners": bits(0)})
    with pytest.raises(OpError, match="more than the job shares"):
        check_samples(backend_for(job), "keeper", {"rows": sampled(0)["rows"]}, {"owners": bits(0)})


def test_rows_stay_without_consent():
    with pytest.raises(Refused, match="share_samples"):
        sampled(0, replace(SHARING, privacy=Privacy()))


def test_if_all_consent_there_is_one_set_for_all():
    found = sets(consent())
    assert {id(value) for _, value in found.values()} == {id(found[0][1])} and found[0][0] == set(SLOTS) == found.keys()


@pytest.mark.parametrize(
    ("terms", "owners"),
    [
        ({"n1": RowTerms(rows_to=NodeAllowList())}, [{0, 2, 3}, {0, 2, 3}, {0, 2, 3}, {0, 2, 3}]),
        ({"n1": RowTerms(rows_to=NodeAllowList(nodes=("n2",)))}, [{0, 2, 3}, {0, 2, 3}, {0, 1, 2, 3}, {0, 2, 3}]),
        ({"n1": RowTerms(rows_from=NodeAllowList(nodes=("n2",)))}, [{0, 1, 2, 3}, {1, 2}, {0, 1, 2, 3}, {0, 1, 2, 3}]),
        ({"n1": RowTerms(sees=False)}, [{0, 1, 2, 3}, set(), {0, 1, 2, 3}, {0, 1, 2, 3}]),
        ({f"n{slot}": RowTerms(rows_to=NodeAllowList()) for slot in SLOTS}, [set()] * 4),
    ],
    ids=["to nobody", "to one", "from one", "no right", "nobody to anybody"],
)
def test_each_node_gets_rows_of_the_owners_that_consent_to_it(terms: dict[str, RowTerms], owners: list[set[int]]):
    found = sets(consent(**terms))
    assert [found[slot][0] - {slot} if slot in found else set() for slot in SLOTS] == [
        each - {slot} for slot, each in enumerate(owners)
    ]
    assert all({int(name.partition(".")[0]) for name in value} == named for named, value in found.values())


def test_a_node_gets_rows_of_the_classes_that_it_lacks():
    job = sharing(to="lacking")
    _, value = sets(consent(), job)[0]
    counts = sampled(0)["labels"]["counts"]
    few = {label for label in range(10) if counts[label] < counts.double().mean()}
    held = {int(label) for name, tensor in value.items() if name.endswith(".y") for label in tensor}
    there = {int(label) for slot in SLOTS for label in sampled(slot)["rows"][f"{slot}.y"]}
    assert held == few & there != set()


@pytest.mark.parametrize("wrong", ["shape", "nan", "label", "negative label", "scale", "missing", "owner", "name"])
def test_rows_that_no_model_can_learn_from_are_refused(wrong: str):
    rows = Weights(sampled(1)["rows"])
    check_samples(backend_for(SHARING), "t0", {"rows": rows}, {"owners": bits(1)})
    match wrong:
        case "shape":
            rows["1.x"] = rows["1.x"][:, :, :4]
        case "nan":
            rows["1.x"] = rows["1.x"].float() * torch.nan
        case "label":
            rows["1.y"] = rows["1.y"] + 200
        case "negative label":
            rows["1.y"] = rows["1.y"].int() - 100
        case "scale":
            rows["1.shift"] = rows["1.shift"].expand(1000, *rows["1.shift"].shape)
        case "missing":
            del rows["1.y"]
        case "owner":
            rows = Weights({name.replace("1.", "2.", 1): tensor for name, tensor in rows.items()})
        case "name":
            rows["x"] = rows["1.x"]
    with pytest.raises(OpError, match=r"rows|slot"):
        check_samples(backend_for(SHARING), "t0", {"rows": rows}, {"owners": bits(1)})


def test_a_node_trains_on_its_rows_once_and_on_shared_rows_with_their_owners_scaling():
    backend = backend_for(SHARING)
    value = sets(consent())[0][1]
    own, both = backend.rows.train(0), SharedRows(backend, value).train(0)
    theirs = [backend.rows.train(slot) for slot in (1, 2, 3)]
    assert len(both) == len(own) + sum(len(value[f"{slot}.y"]) for slot in (1, 2, 3))
    x, y = both.take(torch.arange(len(both)).flip(0))
    x, y = x.flip(0), y.flip(0)
    assert torch.equal(x[: len(own)], own.take(slice(None))[0]) and torch.equal(y[: len(own)], own.take(slice(None))[1])
    known = {
        (row.numpy().tobytes(), int(label))
        for rows in theirs
        for row, label in zip(*rows.take(slice(None)), strict=True)
    }
    assert {
        (row.numpy().tobytes(), int(label)) for row, label in zip(x[len(own) :], y[len(own) :], strict=True)
    } <= known


def held(run: InlineRun) -> list[set[str]]:
    """Names of the tensors that each trainer has of others."""
    found = [getattr(machine, "sharer", None) for machine in run.machines.values()]
    refs = [sharer.shared_rows for sharer in found if isinstance(sharer, SampleSharer)]
    return [set(run.backend.decode(run.blobs[ref.digest])) if isinstance(ref, Blob) else set() for ref in refs]


@pytest.mark.thorough
@pytest.mark.parametrize("job", [SHARING, TREE], ids=["star", "tree"])
def test_all_train_on_the_rows_of_all_whatever_the_order(job: JobFile):
    for seed in range(3):
        run = InlineRun(job, backend_for(job), 4)
        run.order_rng = Random(seed)
        run.run()
        while run.queue:
            run.step()
        assert {name for names in held(run) for name in names if name.endswith(".x")} == {f"{slot}.x" for slot in SLOTS}
        assert len(held(run)) == 4 and len({frozenset(names) for names in held(run)}) == 1


def test_a_node_that_gives_nothing_stops_nobody():
    run = InlineRun(SHARING, backend_for(SHARING), 4)
    post = run._send

    def withheld(name: str, targets: list[str], message: Any) -> None:
        if not (name == "trainer-2" and isinstance(message, RowSample)):
            post(name, targets, message)

    run._send = withheld  # type: ignore[method-assign]
    while run.queue or run.timers:
        run.step()
    assert run.now == INITIAL_TIMEOUT_S
    assert [{name for name in names if name.endswith(".x")} for names in held(run)] == [{"0.x", "1.x", "3.x"}] * 4


def test_a_restarted_keeper_is_sent_the_rows_again():
    run = InlineRun(SHARING, backend_for(SHARING), 4)
    run.run()
    while run.queue:
        run.step()
    before = held(run)
    assert "keeper" not in run.records, "a replica of its checkpoint would take the rows to another node"
    keeper = run.peers["keeper"] = replace(run.peers["keeper"], since=5, incarnation=2)
    run.machines["keeper"] = RowKeeper()
    roster = tuple(run.peers.values())
    run._perform("keeper", run.machines["keeper"].step(Started(roster), run.now))
    for name in run.machines:
        if name != "keeper":
            run.queue.append((name, Joined(keeper)))
    while run.queue:
        run.step()
    sharers = [machine.sharer for name, machine in run.machines.items() if name.startswith("trainer")]  # type: ignore[attr-defined]
    assert [(sharer.keeper_view, sharer.set_number) for sharer in sharers] == [(5, 1)] * 4 and held(run) == before


def test_a_shared_set_is_accepted_only_from_the_keeper():
    sharer = SampleSharer(0, keeper="keeper")
    assert "bad" in str(sharer.step(Delivered("trainer-1", SharedRowSet(Slots.of(1), 1, Blob("~1", 1)))))
    assert sharer.unchecked_set is None


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({}, r"data\.shared: examples leave their nodes only with consent"),
        (
            {"privacy": {"share_samples": True}, "method": {"name": "network_aware"}},
            r"data\.shared: method network_aware does not read this key",
        ),
    ],
)
def test_a_job_needs_consent_and_a_method_that_shares(keys: dict[str, Any], reason: str):
    spec = {
        "name": "j",
        "method": {"name": "fedavg"},
        "model": {"name": "mlp"},
        "data": {"shared": {"part": 0.1}},
        **keys,
    }
    with pytest.raises(ConfigError, match=reason):
        resolve_method(job_from(spec))
