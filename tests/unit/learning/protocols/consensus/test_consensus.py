"""The ops of averaging among neighbours, against plain formulas."""

from __future__ import annotations

import math
import tracemalloc
from typing import Any

import numpy as np
import pytest
import torch

from fog_common.errors import OpError
from fog_learning.core.torch_weights import Weights
from fog_learning.protocols.consensus.graphs import (
    Graph,
    full_graph,
    iterations_needed,
    metropolis_weights,
    ring_graph,
    second_eigenvalue,
)
from fog_learning.protocols.consensus.ops.consensus import BLOCK_VALUES
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from support.few import tiered_cases
from support.mixing import mixing_matrix

EXAMPLES = [10, 500, 37, 1, 260]


@pytest.fixture(scope="module")
def backend() -> TorchBackend:
    torch.set_num_threads(1)
    return TorchBackend(
        job_from(
            {
                "name": "t",
                "method": {"name": "fog"},
                "model": {"name": "mlp", "hidden": [64]},
                "data": {"name": "digits"},
            }
        ),
        {},
        1,
        threads=1,
    )


def models(backend: TorchBackend, count: int, seed: int = 0) -> list[Weights]:
    """Different weights of the job's model, about as large as trained ones."""
    rng = torch.Generator().manual_seed(seed)
    return [
        Weights(
            {
                name: tensor + 0.1 * torch.randn(tensor.shape, generator=rng)
                for name, tensor in backend.models.initial_weights().items()
            }
        )
        for _ in range(count)
    ]


def flat(value: dict[str, Any]) -> np.ndarray[Any, Any]:
    return np.concatenate([value[name].double().reshape(-1).numpy() for name in sorted(value)])


def weighted_mean(weights: list[Weights]) -> np.ndarray[Any, Any]:
    return sum(n * flat(w) for n, w in zip(EXAMPLES, weights, strict=False)) / sum(EXAMPLES[: len(weights)])


def agree(backend: TorchBackend, graph: Graph, weights: list[Weights], turns: int) -> tuple[list[Weights], list[float]]:
    """(y, m) of every node after the iterations; what is sent passes through the bytes of the wire."""
    values, sent, masses = [], [], [float(n) for n in EXAMPLES[: len(weights)]]
    for each, n in zip(weights, masses, strict=True):
        out, _ = backend.run("pair", "t", {"weights": each}, {"n": n})
        values.append(out["value"])
        sent.append(out["sent"])
    rows = metropolis_weights(graph)
    for _ in range(turns):
        wire, before, previous_sent = (
            [backend.decode(bytes(backend.encode(each))) for each in sent],
            list(masses),
            list(sent),
        )
        for i, near in enumerate(graph):
            inputs = {"value": values[i], "sent": previous_sent[i], **{f"from{k}": wire[j] for k, j in enumerate(near)}}
            out, numbers = backend.run("mix", "t", inputs, {f"w{k}": rows[i][j] for k, j in enumerate(near)})
            values[i], sent[i] = out["value"], out["sent"]
            masses[i] = before[i] + sum(rows[i][j] * (before[j] - before[i]) for j in near)
            assert numbers["change"] >= 0
    return values, masses


def settled(backend: TorchBackend, value: Weights, mass: float, part: int = 0, of: int = 1) -> Weights:
    weights: Weights = backend.run("settle", "t", {"value": value}, {"m": mass, "part": part, "of": of})[0]["weights"]
    return weights


@pytest.mark.parametrize("graph", [full_graph(5), ring_graph(5)], ids=["full", "ring"])
def test_all_nodes_reach_the_exact_weighted_mean_over_a_float32_wire(backend: TorchBackend, graph: Graph):
    weights = models(backend, 5)
    turns = iterations_needed(second_eigenvalue(metropolis_weights(graph)), 1e-9)
    values, masses = agree(backend, graph, weights, turns)
    for value, mass in zip(values, masses, strict=True):
        assert np.abs(flat(settled(backend, value, mass)) - weighted_mean(weights)).max() < 1e-6


def test_rounding_on_the_wire_never_moves_the_sum(backend: TorchBackend):
    weights = models(backend, 5)
    values, masses = agree(backend, ring_graph(5), weights, 40)
    assert sum(masses) == pytest.approx(sum(EXAMPLES), rel=1e-12)
    total = sum(n * flat(w) for n, w in zip(EXAMPLES, weights, strict=True))
    assert np.abs(sum(flat(value) for value in values) - total).max() < 1e-9


def test_few_iterations_match_the_power_of_the_mixing_matrix(backend: TorchBackend):
    weights, power = models(backend, 5), np.array(mixing_matrix(metropolis_weights(ring_graph(5)), 3))
    values, masses = agree(backend, ring_graph(5), weights, 3)
    assert np.allclose(masses, power @ np.array(EXAMPLES), atol=1e-9)
    expected = power @ np.stack([n * flat(w) for n, w in zip(EXAMPLES, weights, strict=True)])
    assert np.allclose(np.stack([flat(value) for value in values]), expected, atol=1e-4)


def reported(
    backend: TorchBackend, values: list[Weights], masses: list[float], size: int, seed: int | str = 0
) -> float:
    """The error as head and members work it out."""
    found = [backend.run("sketch", "t", {"value": value}, {"size": size, "seed": seed}) for value in values]
    exact = int(all(numbers["exact"] for _, numbers in found))
    assert exact == (size > 10_000)
    inputs = {f"sketch{i}": outputs["sketch"] for i, (outputs, _) in enumerate(found)}
    assert all(value["sketch"].numel() <= size for value in inputs.values())
    return float(
        backend.run("spread", "t", inputs, {**{f"m{i}": mass for i, mass in enumerate(masses)}, "exact": exact})[1][
            "error"
        ]
    )


def true_error(values: list[Weights], masses: list[float]) -> float:
    mean = sum(flat(value) for value in values) / sum(masses)
    return max(float(np.linalg.norm(flat(value) / mass - mean)) for value, mass in zip(values, masses, strict=True))


@pytest.mark.parametrize("turns", [1, 3, 8])
@pytest.mark.parametrize("seed", range(6))
def test_the_error_from_sketches_bounds_the_true_one_and_is_at_most_twice_it(
    backend: TorchBackend, seed: int, turns: int
):
    weights = models(backend, 5, seed)
    values, masses = agree(backend, ring_graph(5), weights, turns)
    true = max(
        float(np.linalg.norm(flat(value) / mass - weighted_mean(weights)))
        for value, mass in zip(values, masses, strict=True)
    )
    assert true <= reported(backend, values, masses, 128, seed) <= 2 * true
    assert reported(backend, values, masses, 1_000_000) == pytest.approx(true, rel=1e-6)


@pytest.mark.thorough
@pytest.mark.parametrize("differing", tiered_cases([1, 1000, 2, 3, 10], 1, 2))
@pytest.mark.parametrize("fall", [1.0, 0.7], ids=["equal", "falling"])
def test_the_bound_holds_where_the_members_differ_in_few_values(backend: TorchBackend, differing: int, fall: float):
    """400 draws each. With one block in the place of several, 4 to 12 in 1 000 miss it where two or three values
    differ: they may hide each other.
    """
    apart = torch.cat([torch.from_numpy(fall ** np.arange(differing)), torch.zeros(129, dtype=torch.float64)])
    values, masses = [Weights({"w": torch.zeros_like(apart)}), Weights({"w": apart})], [3.0, 1.0]
    true = true_error(values, masses)
    bounds = np.array([reported(backend, values, masses, 128, f"draw/{draw}") for draw in range(400)])
    assert true * (1 - 1e-9) <= bounds.min()
    assert bounds.max() <= 2 * true * (1 + 1e-9)


@pytest.mark.parametrize("stride", [1, BLOCK_VALUES, 3 * BLOCK_VALUES], ids=["all", "one a block", "one"])
def test_the_bound_holds_for_a_model_that_is_folded(backend: TorchBackend, stride: int):
    """Equal values in the same place of each block would add up or cancel out if the blocks were simply summed."""
    apart = torch.zeros(2 * BLOCK_VALUES + 5, dtype=torch.float64)
    apart[::stride] = 1.0
    common = torch.linspace(-100, 100, len(apart), dtype=torch.float64)
    values, masses = [Weights({"w": 3 * common}), Weights({"w": common + apart})], [3.0, 1.0]
    true = true_error(values, masses)
    assert all(true <= reported(backend, values, masses, 128, draw) <= 2 * true for draw in range(10))


def gossip_round(backend: TorchBackend, trained: Weights, before: Weights, other: Weights, turns: int) -> Weights:
    """Run a peer's ops of one round, with the gain 1.25 and a neighbour of weight 0.5 that always sends `other`."""
    state = backend.run("pair", "t", {"weights": trained, "before": before}, {"n": 1, "gain": 1.25})[0]
    for turn in range(1, turns + 1):
        state = backend.run("mix", "t", {**state, "from0": other}, {"w0": 0.5, "last": int(turn == turns)})[0]
    weights = settled(backend, state["value"], 1.0)
    backend.run("sketch", "t", {"value": state["value"]}, {"size": 128})
    return weights


@pytest.mark.parametrize("turns", [1, 3])
def test_gossip_in_blocks_equals_the_plain_formula_bit_for_bit(backend: TorchBackend, turns: int):
    trained, before, other = torch.randn(3, 2, BLOCK_VALUES + 7, generator=torch.Generator().manual_seed(0))
    y = trained.double() + 0.25 * (trained.double() - before.double())
    for _ in range(turns):
        y += 0.5 * (other.double() - y.float().double())
    inputs = (Weights({"w": each}) for each in (trained, before, other))
    assert torch.equal(gossip_round(backend, *inputs, turns=turns)["w"], y.float())


def test_the_last_op_of_gossip_rounds_counters_to_their_type():
    factory = "support.modules:Normalised"
    spec = {"name": "t", "method": {"name": "gossip"}, "model": {"import": factory}, "data": {"name": "digits"}}
    backend = TorchBackend(job_from(spec), {}, 1, threads=1, allow_models=(factory,))
    own = backend.models.initial_weights()
    ahead = Weights({name: tensor + 7 for name, tensor in own.items()})
    other = backend.run("pair", "t", {"weights": ahead}, {"n": 1})[0]["sent"]
    counter = gossip_round(backend, own, own, other, 1)["norm.num_batches_tracked"]
    assert counter.dtype == torch.int64 and counter == 4  # 3.5, rounded to even


def test_a_round_of_gossip_allocates_two_models_and_a_few_blocks(backend: TorchBackend):
    """They are the share and the new weights. The model is small enough for tracemalloc to see its buffers."""
    model = Weights({"w": torch.ones(30 * BLOCK_VALUES)})
    tracemalloc.start()
    try:
        gossip_round(backend, model, model, model, 1)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert 2 <= peak_bytes / model["w"].nbytes <= 3


def test_sketch_positions_and_signs_depend_on_the_seed(backend: TorchBackend):
    values, masses = agree(backend, ring_graph(5), models(backend, 5), 1)
    assert reported(backend, values, masses, 128, "7/1/0") == reported(backend, values, masses, 128, "7/1/0")
    assert reported(backend, values, masses, 128, "7/1/0") != reported(backend, values, masses, 128, "7/2/0")


def test_joined_slices_equal_the_full_model(backend: TorchBackend):
    values, masses = agree(backend, full_graph(3), models(backend, 3), 1)
    full = settled(backend, values[0], masses[0])
    slices = {f"slice{part}": settled(backend, values[0], masses[0], part, 3) for part in range(3)}
    joined = backend.run("join", "t", {"like": backend.models.initial_weights(), **slices}, {})[0]["weights"]
    assert list(joined) == list(backend.models.initial_weights())
    assert all(torch.equal(joined[name], full[name]) for name in full)
    sizes = [slices[f"slice{part}"]["slice"].numel() for part in range(3)]
    assert max(sizes) - min(sizes) <= 1


def test_a_mean_of_means_is_the_flat_mean(backend: TorchBackend):
    """What aggregators of a tree send up, with the sum of their examples."""
    weights = models(backend, 5)

    def mean(pairs: list[tuple[Weights, float]]) -> Weights:
        total = None
        for each, n in pairs:
            total = backend.run(
                "accumulate", "t", {"add": each} if total is None else {"sum": total, "add": each}, {"n": n}
            )[0]["sum"]
        result: Weights = backend.run("mean", "t", {"sum": total}, {})[0]["weights"]
        return result

    pairs = [(each, float(n)) for each, n in zip(weights, EXAMPLES, strict=True)]
    inner = [(mean(pairs[:2]), float(sum(EXAMPLES[:2]))), (mean(pairs[2:4]), float(sum(EXAMPLES[2:4])))]
    deep = mean([(mean(inner), float(sum(EXAMPLES[:4]))), pairs[4]])
    assert np.abs(flat(deep) - flat(mean(pairs))).max() < 2e-7


def test_consensus_ops_refuse_inputs_that_do_not_fit(backend: TorchBackend):
    (value,), _ = agree(backend, full_graph(1), models(backend, 1), 0)
    other = Weights({"w": torch.zeros(3)})
    unfit = {"value": value, "sent": value, "from0": other}
    assert backend.run("mix", "t", unfit, {"w0": 0.5})[1] == {"bad": 1.0}
    with pytest.raises(OpError, match="examples"):
        backend.run("pair", "t", {"weights": other}, {"n": 0})
    with pytest.raises(OpError, match="slices hold"):
        backend.run("join", "t", {"like": value, "slice0": Weights({"slice": torch.zeros(3)})}, {})
    sketches = {"sketch0": Weights({"sketch": torch.zeros(3)}), "sketch1": Weights({"sketch": torch.zeros(4)})}
    with pytest.raises(OpError, match="different lengths"):
        backend.run("spread", "t", sketches, {"m0": 1, "m1": 1})


def test_a_member_with_more_examples_weighs_more_in_the_estimate(backend: TorchBackend):
    weights = models(backend, 2)
    values, masses = agree(backend, full_graph(2), weights, 1)
    share = EXAMPLES[1] / (EXAMPLES[0] + EXAMPLES[1])
    got = flat(settled(backend, values[0], masses[0]))
    assert math.isclose(
        float((got - flat(weights[0])) @ (flat(weights[1]) - flat(weights[0])))
        / float(np.sum((flat(weights[1]) - flat(weights[0])) ** 2)),
        share,
        rel_tol=1e-4,
    )


@pytest.mark.parametrize("gain", [0.3, 1.0, 1.9])
def test_a_step_is_taken_by_its_gain_and_leaves_variances_positive(gain: float):
    factory = "support.modules:Normalised"
    spec = {"name": "t", "method": {"name": "gossip"}, "model": {"import": factory}, "data": {"name": "digits"}}
    backend = TorchBackend(job_from(spec), {}, 1, threads=1, allow_models=(factory,))
    before = backend.models.initial_weights()
    after = Weights({name: tensor + 3 for name, tensor in before.items()})
    after["norm.running_var"] = before["norm.running_var"] * 0.01
    trace = torch.full_like(before["norm.weight"], 2.0)
    inputs = {"weights": Weights({**after, "z/norm.weight": trace}), "before": before}
    value = backend.run("pair", "t", inputs, {"n": 1, "gain": gain})[0]["sent"]
    assert torch.allclose(value["norm.weight"], before["norm.weight"] + gain * 3)
    assert torch.allclose(value["z/norm.weight"], gain * trace)
    assert (value["norm.running_var"] > 0).all()
