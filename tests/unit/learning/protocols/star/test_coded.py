"""fedavg with compression: its rules against plain formulas, what it refuses, and single steps of its machines."""

from __future__ import annotations

from random import Random
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Blob, Command, Delivered, Event, Finish, OpCompleted, ReportMetric, RunOp, Send
from fog_common.runtime.replicas.deltas import replica_of
from fog_common.wire.control.slots import Slots
from fog_learning.compression.codecs.coding import encode
from fog_learning.core.arrays import Array, Arrays
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.protocols.star.messages import CodedUpdate
from fog_learning.protocols.star.server import Server
from fog_learning.validation.job_reader import job_from, resolve_method
from support.backends import backend_for, weights_equal
from support.coded_schedules import BACKEND, FORM, REAL_OPS, CodedSchedule, Value, arrays_of, job, train_step, value_of
from support.fedavg_steps import ADA, BOB, started_server
from support.inline import InlineRun
from support.schedules import FaultRates, RandomSchedule, TaskHost

SLOTS, ROUNDS = 4, 5
SHARES = [10 + slot for slot in range(SLOTS)]


def finished(
    the_job: JobFile, ops: dict[str, Any] = REAL_OPS, seed: int = 0, **options: Any
) -> tuple[Arrays, CodedSchedule]:
    schedule = CodedSchedule(the_job, SLOTS, ops, seed, **options)
    finish = schedule.run(10_000)
    assert finish.why == ""
    return arrays_of(schedule.value(schedule.hosts["server"], finish.refs["weights"])), schedule


def ternary(values: Array, count: int) -> Array:
    largest, kept = np.argsort(-np.abs(values))[:count], np.zeros_like(values)
    kept[largest] = np.sign(values[largest]) * np.abs(values[largest]).mean()
    return kept


def trained_change(reference: Array, slot: int, number: int) -> Array:
    return FORM.flatten(train_step(FORM.unflatten(reference.astype(np.float32), {}), slot, number)) - reference


@pytest.mark.parametrize(("feedback", "where"), [(True, "central"), (False, "federated")])
def test_both_directions_follow_the_formulas_of_error_feedback(feedback: bool, where: str):
    weights = reference = FORM.flatten(BACKEND.initial_arrays()).astype(np.float64)
    residuals = np.zeros((SLOTS, len(weights)))
    for number in range(1, ROUNDS + 1):
        wanted = feedback * residuals + [trained_change(reference, slot, number) for slot in range(SLOTS)]
        sent = np.array([ternary(each, 9) for each in wanted])
        residuals, weights = wanted - sent, weights + np.average(sent, axis=0, weights=SHARES)
        reference = reference + ternary(weights - reference, 18)
    section = {"up": {"ternary": 0.25}, "down": {"ternary": 0.5}, "feedback": feedback}
    result, schedule = finished(job(section, ROUNDS, evaluation={"where": where}), faults=FaultRates(duplicate=0))
    np.testing.assert_allclose(FORM.flatten(result), weights if where == "central" else reference, atol=1e-5)
    assert result["a.count"] == ROUNDS
    np.testing.assert_allclose(
        result["a.mean"], np.average(range(SLOTS), weights=SHARES) * (2 - 0.5 ** (ROUNDS - 1)), rtol=1e-6
    )
    assert "CatchUpRequest" not in schedule.sent


def test_the_majority_moves_each_weight_by_the_step():
    weights = FORM.flatten(BACKEND.initial_arrays()).astype(np.float64)
    votes = np.sum([np.sign(trained_change(weights, slot, 1)) for slot in range(SLOTS)], axis=0)
    moved = FORM.flatten(finished(job({"up": "sign", "step": 0.25}, 1))[0]) - weights
    np.testing.assert_allclose(moved[votes != 0], 0.25 * np.sign(votes[votes != 0]), atol=1e-6)
    np.testing.assert_allclose(np.abs(moved), 0.25, atol=1e-6)
    assert {*np.sign(moved[votes == 0])} == {-1, 1}


def test_a_robust_rule_compares_the_decoded_updates():
    weights = FORM.flatten(BACKEND.initial_arrays()).astype(np.float64)
    wanted = weights + np.median([trained_change(weights, slot, 1) for slot in range(SLOTS)], axis=0)
    result, _ = finished(job({"up": "float16"}, 1, aggregation="median"))
    np.testing.assert_allclose(FORM.flatten(result), wanted, atol=1e-3)


def test_the_result_does_not_depend_on_the_order_or_on_crashes_that_keep_the_disks():
    the_job, results = job({"up": {"topk": 0.2}}, ROUNDS), []
    for seed in range(3):
        schedule = RandomSchedule(
            the_job,
            SLOTS,
            REAL_OPS,
            seed,
            FaultRates(crashes=2 * seed, never_killed=tuple(f"trainer-{slot}" for slot in range(SLOTS))),
        )
        results.append(schedule.run(10_000).refs["weights"])
    assert len(set(results)) == 1


def code(values: Array, scheme: Scheme) -> Arrays:
    return Arrays({"#": np.frombuffer(encode(values, [values.shape], scheme), np.uint8)})


ONES, ALLOWED = np.ones(36, np.float32), Scheme("ternary", 0.25)


@pytest.mark.parametrize(
    ("update", "reason"),
    [
        (BACKEND.initial_arrays(), "it is not compressed"),
        (code(ONES, Scheme("none")), "the job allows ternary 0.25"),
        (Arrays({"#": code(ONES, ALLOWED)["#"][:-1]}), "compressed values"),
        (Arrays({**code(ONES, ALLOWED), "a.bias": np.ones(6, np.float32)}), "'a.bias' is not a buffer"),
        (Arrays({**code(ONES, ALLOWED), "a.mean": np.ones(3, np.float32)}), "the model has float32 (2,)"),
        (Arrays({**code(ONES, ALLOWED), "a.mean": np.full(2, np.nan, np.float32)}), "holds NaN"),
    ],
)
def test_an_update_that_does_not_fit_is_refused_and_the_others_count(update: Arrays, reason: str):
    def code_update(task: str, inputs: Value, numbers: Value) -> tuple[Value, dict[str, float]]:
        outputs, measured = REAL_OPS["code_update"](task, inputs, numbers)
        return outputs | ({"coded": value_of(update)} if task == "trainer-3" else {}), measured

    _, schedule = finished(job({"up": {"ternary": 0.25}}, 1), {**REAL_OPS, "code_update": code_update})
    server = schedule.hosts["server"]
    assert [record.updates for record in server.history] == [3]
    assert server.machine is not None
    assert reason in server.machine.status_note()


def test_a_trainer_whose_initial_model_differs_gets_the_full_model():
    def first_reference(task: str, inputs: Value, numbers: Value) -> tuple[Value, dict[str, float]]:
        outputs, measured = REAL_OPS["first_reference"](task, inputs, numbers)
        other = {"reference": value_of(train_step(BACKEND.initial_arrays(), 0, 0))}
        return (other, measured | {"digest": 7.0}) if task == "trainer-1" else (outputs, measured)

    the_job = job({"up": {"ternary": 0.25}}, 3)
    result, schedule = finished(
        the_job, {**REAL_OPS, "first_reference": first_reference}, faults=FaultRates(duplicate=0)
    )
    assert FORM.flatten(result).tobytes() == FORM.flatten(finished(the_job)[0]).tobytes()
    assert schedule.sent["CatchUp"] == 1


@pytest.mark.thorough
@pytest.mark.parametrize(
    "more",
    [
        {
            "model": {"import": "support.own_models:Skipping"},
            "method": {"name": "fedavg", "local_steps": 2, "server_optimizer": "momentum"},
        },
        {
            "method": {"name": "fedavg", "local_steps": 2, "layers": ["fc1"], "prox_mu": 0.1},
            "evaluation": {"where": "federated"},
        },
    ],
)
def test_with_a_lossless_codec_a_real_job_ends_as_without_compression(more: dict[str, Any]):
    plain = job_from({"name": "j", "model": {"name": "mlp", "hidden": [8]}, "train": {"rounds": 3}, **more})
    coded = replace(plain, stated_compression=job({"up": "none"}).compression)
    results = []
    for the_job, order in ((plain, None), (coded, None), (coded, Random(1))):
        run = InlineRun(the_job, backend_for(the_job, 3, allow_models=("support.own_models",)), 3)
        run.order_rng = order
        run.run()
        results.append(dict(sorted(run.weights().items())))
    torch.testing.assert_close(results[1], results[0], atol=1e-5, rtol=0)
    assert weights_equal(results[1], results[2])


@pytest.mark.parametrize(
    ("section", "more", "begins"),
    [
        (
            {"up": {"topk": 0.1}},
            {"aggregation": "median"},
            "compression.up: median compares updates value by value, which topk",
        ),
        ({"up": {"lowrank": 2}}, {"aggregation": "krum"}, "compression.up: krum compares"),
        ({"up": "sign"}, {"aggregation": "clipped"}, "aggregation: up: sign has its own rule"),
        ({"up": "sign", "down": "float16"}, {}, "compression.down: the result of a vote"),
        ({"up": "sign"}, {"method": {"server_optimizer": "adam"}}, "method.server_optimizer: compression.up: sign"),
        ({"up": "sign"}, {"stragglers": {"late": "accept"}}, "stragglers.late: up: sign"),
        ({"up": "float16", "down": "sign"}, {}, "compression.down: sign is the result of a vote"),
        ({"up": "float16", "step": 0.1}, {}, "compression.step: only up: sign reads it"),
        ({"up": {"quantize": 2, "rounding": "stochastic"}}, {}, "compression.up: stochastic rounding below 4 bits"),
        (
            {"up": {"quantize": 2, "rounding": "stochastic"}, "feedback": False},
            {},
            "compression.down: stochastic rounding below 4 bits",
        ),
        ({"up": {"quantize": 4}, "down": "union"}, {}, "compression.down: union needs sparse updates"),
        (
            {"up": {"topk": 0.1}, "down": "union"},
            {"method": {"server_optimizer": "momentum"}},
            "compression.down: a server_optimizer",
        ),
        ({"up": {"tcs": 0.1}}, {"stragglers": {"late": "accept"}}, "stragglers.late: an update by tcs"),
        ({"up": {"tcs": 0.1}, "down": "none"}, {}, "compression.down: tcs takes its positions"),
    ],
)
def test_keys_that_do_not_work_together_are_refused_by_name(section: dict[str, Any], more: dict[str, Any], begins: str):
    with pytest.raises(ConfigError, match=begins):
        resolve_method(job(section, **more))


def test_a_job_without_compression_refuses_a_coded_update():
    server = started_server(ADA, BOB)
    coded = CodedUpdate(2, Blob("~u", 4), 10, Slots.of(0))
    assert server.step(Delivered("ada", coded), 1.0) == [ReportMetric("updates", 1, "bad")]
    assert not server.early_updates


def test_a_server_stopped_at_a_replica_ends_with_the_model_that_the_trainers_had():
    _, schedule = finished(job({"up": {"ternary": 0.25}}, 3))
    original, replica = (
        schedule.codebook.decode_machine(record)
        for record in (schedule.root_checkpoints[2], replica_of(schedule.root_checkpoints[2]))
    )
    assert isinstance(original, Server)
    assert original.compressed is not None
    (run,) = replica.stop("stopped", (), 9.0)
    assert isinstance(run, RunOp)
    inputs = {name: schedule.contents[ref.digest] for name, ref in run.refs.items() if isinstance(ref, Blob)}
    outputs, numbers = REAL_OPS[run.op]("server", inputs, run.numbers)
    assert numbers["digest"] == original.compressed.main_reference.current.digest
    (finish,) = replica.step(OpCompleted(run.tag, {name: run.into[name] for name in outputs}, numbers), 9.0)
    assert isinstance(finish, Finish)
    assert finish.refs == {"weights": run.into["reference"]}


def test_a_trainer_that_is_always_late_keeps_two_rounds_in_its_residual_and_no_more():
    trainings: list[int] = []

    def lose_updates(schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        if host.peer.slot == 3:
            trainings.extend(
                int(run.numbers["round"]) for run in commands if isinstance(run, RunOp) and run.op == "train"
            )
            host.held_commands = [
                (checkpoint, send)
                for checkpoint, send in host.held_commands
                if not (isinstance(send, Send) and isinstance(send.message, CodedUpdate) and send.message.round < 9)
            ]

    the_job = job({"up": {"quantize": 8}}, 10, stragglers={"deadline_s": 10})
    _, schedule = finished(the_job, on_step=lose_updates)
    assert trainings == [1, 2, 10]
    assert [record.updates for record in schedule.hosts["server"].history] == [3] * 8 + [4, 4]
    assert max(schedule.imbalances().values()) <= 1e-6
