"""gossip with compression, on the real codecs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest

from fog_common.errors import ConfigError
from fog_learning.compression.codecs.coding import decode, encode
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.protocols.consensus.graphs import metropolis_weights, ring_graph
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_testkit.campaigns.oracles.compressed_gossip import CodedGossipOracle
from fog_testkit.campaigns.oracles.vectors import BUFFER_NAME, VectorOracle
from fog_testkit.standins.shares_ops import examples
from support.few import tiered_cases
from support.inline import InlineRun

PEERS = 5
ROWS = np.array([examples(slot) for slot in range(PEERS)], float)
MASSES = (ROWS + ROWS.mean()) / 2


def job(up: Any, rounds: int, turns: int = 1, **more: Any) -> JobFile:
    method = {
        "name": "gossip",
        "consensus": {"graph": "ring", "turns": turns},
        "sketch_every": 1000,
        **more.pop("method", {}),
    }
    spec = {
        "name": "t",
        "method": method,
        "model": {"name": "mlp"},
        "train": {"rounds": rounds, "dtype": "float64"},
        "evaluation": {"where": "none"},
    }
    return job_from({**spec, "compression": {"up": up, **more.pop("compression", {})}, **more})


class RecordingOracle(CodedGossipOracle):
    """Keeps the newest model of each peer, and the schemes of all iterations."""

    def __init__(self, spec: JobFile) -> None:
        super().__init__(spec, {}, PEERS)
        self.newest: dict[str, Arrays] = {}
        self.schemes: list[str] = []

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        outputs, metrics = super().run(op, task, inputs, params)
        if op == "settle":
            self.newest[task] = outputs["weights"]
        if op == "public_mix":
            self.schemes.append(params["scheme"])
        return outputs, metrics

    def matrix(self) -> Array:
        return np.stack([self.form.flatten(self.newest[task]) for task in sorted(self.newest)])


@pytest.mark.parametrize(
    ("up", "scheme", "step", "turns"), [({"topk": 0.1}, "topk 0.1", 0.2, 1), ({"quantize": 2}, "quantize 2", 0.5, 3)]
)
def test_the_models_are_those_of_choco_sgd_with_masses(up: Any, scheme: str, step: float, turns: int):
    oracle = RecordingOracle(spec := job(up, 6, turns))
    InlineRun(spec, oracle, PEERS).run()
    form = oracle.form
    mixing = np.array(
        [[row.get(j, 0.0) for j in range(PEERS)] for row in metropolis_weights(ring_graph(PEERS), MASSES.tolist())]
    )
    models = np.tile(form.flatten(form.template), (PEERS, 1))
    copies, buffers = models.copy(), np.tile(form.template[BUFFER_NAME], (PEERS, 1))
    for number in range(1, 7):
        for slot in range(PEERS):
            trained = oracle.train_step(form.unflatten(models[slot], {BUFFER_NAME: buffers[slot]}), slot, number)
            models[slot] += ROWS[slot] / MASSES[slot] * (form.flatten(trained) - models[slot])
            buffers[slot] += min(1.0, ROWS[slot] / MASSES[slot]) * (trained[BUFFER_NAME] - buffers[slot])
        for _ in range(turns):
            copies += [
                decode(encode(gap, form.shapes, Scheme.parse(scheme)), form.shapes, np.dtype(float))
                for gap in models - copies
            ]
            models, buffers = models + step * (mixing @ copies - copies), mixing @ buffers
    assert oracle.matrix() == pytest.approx(models, abs=1e-12)
    assert np.stack([oracle.newest[task][BUFFER_NAME] for task in sorted(oracle.newest)]) == pytest.approx(
        buffers, abs=1e-12
    )
    assert set(oracle.schemes) == {scheme}, "equal initial weights need no uncompressed turn"


class TrainedOnce(RecordingOracle):
    def train_step(self, weights: Arrays, slot: int, round_number: int) -> Arrays:
        return super().train_step(weights, slot, round_number) if round_number == 1 else weights


@pytest.mark.parametrize("up", tiered_cases([{"ternary": 0.1}, {"quantize": 2}, "float16"], 0, 2))
def test_the_peers_converge_to_the_weighted_mean(up: Any):
    oracle = TrainedOnce(spec := job(up, 4, turns=25))
    InlineRun(spec, oracle, PEERS).run()
    trained = np.stack([oracle.form.flatten(oracle.train_step(oracle.form.template, slot, 1)) for slot in range(PEERS)])
    mean = ROWS @ trained / ROWS.sum()
    assert MASSES @ oracle.matrix() / MASSES.sum() == pytest.approx(mean, abs=1e-12)
    assert np.abs(oracle.matrix() - mean).max() < 1e-3 * np.abs(trained - mean).max()


@pytest.mark.thorough
@pytest.mark.parametrize("events", [0, 7, 23])
def test_after_a_crash_the_public_copies_restart_with_one_uncompressed_iteration(events: int):
    oracle = RecordingOracle(spec := job({"ternary": 0.1}, 8, turns=2))
    run = InlineRun(spec, oracle, PEERS)
    while run.machines["peer-2"].progress() < 4:
        run.step()
    for _ in range(events):
        run.step()
    run.rejoin("peer-2")
    run.run()
    assert (oracle.violations, oracle.schemes.count("none")) == ([], PEERS)


def test_peers_with_different_initial_weights_begin_with_an_uncompressed_iteration():
    class DifferentInitialWeights(RecordingOracle):
        def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
            outputs, metrics = super().run(op, task, inputs, params)
            if (op, task) == ("first_reference", "peer-1"):
                return {"reference": self.train_step(outputs["reference"], 1, 0)}, {**metrics, "digest": 7.0}
            return outputs, metrics

    oracle = DifferentInitialWeights(spec := job({"ternary": 0.1}, 3))
    InlineRun(spec, oracle, PEERS).run()
    assert (oracle.violations, oracle.schemes.count("none")) == ([], PEERS)


@pytest.mark.parametrize("spoil", ["scheme", "cut", "plain", "buffer"])
def test_a_malformed_share_leaves_the_model_unchanged(spoil: str):
    oracle = VectorOracle(job({"ternary": 0.1}, 1), {}, 2)
    first = oracle.initial_arrays()

    def paired(slot: int, scheme: str = "ternary 0.1") -> dict[str, Any]:
        inputs = {"weights": oracle.train_step(first, slot, 1), "before": first, "public": first}
        return oracle.run("public_pair", "", inputs, {"gain": 1.0, "scheme": scheme, "seed": 0})[0]

    own, good = paired(0), paired(1)["sent"]
    bad = {
        "scheme": paired(1, "none")["sent"],
        "cut": Arrays({name: tensor[:-1] if tensor.dtype == np.uint8 else tensor for name, tensor in good.items()}),
        "plain": first,
        "buffer": Arrays({**good, BUFFER_NAME: np.full(2, np.nan)}),
    }[spoil]
    before = oracle.encode(own["value"])
    numbers = {"w0": 0.3, "w1": 0.3, "step": 0.2, "scheme": "ternary 0.1", "next": "", "seed": 0}
    outputs, metrics = oracle.run("public_mix", "", {**own, "from0": good, "from1": bad}, numbers)
    assert (metrics, oracle.encode(outputs["value"])) == ({"bad": 2.0}, before)


@pytest.mark.parametrize(
    ("up", "more", "error_text"),
    [
        ("auto", {}, "compression.up: gossip has no root"),
        ("sign", {}, "compression.up: gossip has no root"),
        ({"tcs": 0.1}, {}, "compression.up: tcs"),
        ({"quantize": 2, "rounding": "stochastic"}, {}, "compression.up: stochastic"),
        ({"lowrank": 2}, {}, "method.consensus_step is missing"),
        ("none", {"method": {"consensus_step": 0.5}}, "method.consensus_step: only compressed"),
        ("float16", {"compression": {"down": "float16"}}, "compression.down"),
        ("float16", {"compression": {"feedback": False}}, "compression.feedback"),
        ("float16", {"method": {"tracking": True}}, "method.tracking: the corrections"),
        ("float16", {"aggregation": {"rule": "clipped", "clip": 1.0}}, "aggregation: clipped"),
    ],
)
def test_keys_that_do_not_work_with_public_copies_are_refused_by_name(up: Any, more: dict[str, Any], error_text: str):
    with pytest.raises(ConfigError, match=error_text):
        resolve_method(job(up, 1, **more))
