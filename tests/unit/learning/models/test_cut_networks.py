"""Ordinary networks train with `fcddt` as they do uncut, and a node builds only its own blocks."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from fog_learning.job.sections import Data, Evaluation, JobFile, Train
from fog_learning.models import resolve_model
from fog_learning.models.build import build_deferred, build_module
from fog_learning.models.deferred_init import DeferredInit
from fog_learning.training.backends.torch import TorchBackend
from foglearn.cut_measurement import measure_cut_module, missing_measurement_note
from support.inline import InlineRun
from support.networks import VOCABULARY

pytestmark = pytest.mark.thorough

STEPS = 4
TEXT_NETWORKS = ("TextEncoder", "PackedLstm", "Bert")


@pytest.fixture(scope="module")
def paths(tmp_path_factory):
    """Texts of 1 to 8 tokens. Half have no padding, so that some small batches have none either."""
    rng = np.random.default_rng(0)
    lengths = np.minimum(8, rng.integers(1, 16, 60))
    ids = rng.integers(1, VOCABULARY, (60, 8)) * (np.arange(8) < lengths[:, None])
    file = tmp_path_factory.mktemp("texts") / "texts.npz"
    np.savez(file, x=ids.astype(np.float32), y=np.arange(60) % 3)
    return {"texts": str(file)}


def backend_for(network, method, slots=1, paths=None, batch_size=5, evaluation="none", model=None, **options):
    reference = network if ":" in network else f"support.networks:{network}"
    job = JobFile(
        "cut",
        {"name": "fcddt", "round_steps": STEPS // 2, **method},
        {"import": reference, **(model or {})},
        data=Data("texts", scale="none") if network in TEXT_NETWORKS else Data("digits", train_limit=90, test_limit=9),
        train=Train(rounds=2, batch_size=batch_size, lr=0.05, momentum=0.9, dtype="float64"),
        evaluation=Evaluation(evaluation),
        seed=3,
    )
    fronts = {f"front-{slot}": slot for slot in range(slots)}
    allowed = ("support.networks", "support.modules")
    return TorchBackend(
        job, fronts, slots, paths, device="cpu", threads=1, evaluates=True, allow_models=allowed, **options
    )


def trained(backend):
    assert backend.preflight() == []
    run = InlineRun(backend.job, backend, backend.roster_size)
    run.run()
    return run.weights()


def trained_uncut(backend):
    module = build_module(backend.models.spec, seed=3, dtype=torch.float64)
    optimiser = torch.optim.SGD(module.parameters(), lr=0.05, momentum=0.9)
    for step in range(STEPS):
        batches = [backend.batches.batch_at(slot, step) for slot in range(backend.roster_size)]
        optimiser.zero_grad()
        cross_entropy(module(torch.cat([x for x, _ in batches])), torch.cat([y for _, y in batches])).backward()
        optimiser.step()
    return module.state_dict()


def largest_difference(weights, expected):
    assert list(weights) == list(expected)
    return max(float((weights[name].double() - expected[name].double()).abs().max()) for name in expected)


@pytest.mark.parametrize(
    ("network", "method", "slots", "batch_size"),
    [
        ("UNet", {"cut": "down"}, 2, 5),
        ("UNet", {"cut": "down", "u_shaped": True, "tail": 2}, 2, 5),
        ("Listed", {"cut": 3}, 2, 5),
        ("VisionTransformer", {"cut": "layers.0"}, 2, 5),
        ("Gru", {"cut": "first"}, 2, 5),
        ("Normed", {"cut": "features.1"}, 1, 5),
        ("TextEncoder", {"cut": "encoder.layers.0"}, 1, 1),
        ("TextEncoder", {"cut": "positions"}, 3, 7),
        ("PackedLstm", {"cut": "lstm"}, 2, 3),
        ("Bert", {"cut": 2}, 1, 1),
        ("Bert", {"cut": 1}, 2, 2),
    ],
)
def test_a_cut_network_gets_the_weights_of_the_uncut_one(network, method, slots, batch_size, paths):
    backend = backend_for(network, method, slots, paths, batch_size, evaluation="federated")
    assert largest_difference(trained(backend), trained_uncut(backend)) < 1e-10
    assert not backend.warnings


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")  # torch says so in any evaluation
@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize(("network", "cut"), [("Checkpointed", "blocks.0"), ("Checkpointed", "blocks.1"), ("Bert", 2)])
def test_a_network_with_checkpoints_gets_the_weights_of_the_uncut_one(network, cut, reentrant, paths):
    arguments = {"checkpointing": {"use_reentrant": reentrant}} if network == "Bert" else {"reentrant": reentrant}
    backend = backend_for(network, {"cut": cut}, 2, paths, evaluation="federated", model={"arguments": arguments})
    assert largest_difference(trained(backend), trained_uncut(backend)) < 1e-10
    assert not backend.warnings


def test_batch_norm_in_the_trunk_is_exact_because_it_keeps_whole_batches():
    backend = backend_for("Normed", {"cut": "features.1", "micro_batches": 4}, 3, model={"arguments": {"early": False}})
    weights = trained(backend)
    assert largest_difference(weights, trained_uncut(backend)) < 1e-10
    assert weights["features.2.1.num_batches_tracked"] == STEPS
    assert not backend.warnings


@pytest.mark.parametrize("method", [{}, {"sync_every": 2}])
def test_batch_norm_on_several_fronts_averages_its_statistics_if_the_job_asks_for_that(method):
    backend = backend_for("Normed", {"cut": "features.0", "inexact_batchnorm": True, **method}, 2)
    weights, expected = trained(backend), trained_uncut(backend)
    assert weights["features.0.1.num_batches_tracked"] == STEPS
    assert torch.allclose(weights["features.0.1.running_mean"], expected["features.0.1.running_mean"], atol=0.01)


@pytest.mark.parametrize(
    ("method", "remedy"),
    [
        ({"cut": "features.2"}, "the nearest cut that works is between features.1 and features.2"),
        ({"cut": "features.0", "u_shaped": True, "tail": 2}, "the nearest cut that works is between features.2 and"),
    ],
)
def test_batch_norm_on_several_nodes_is_refused_with_the_nearest_cut(method, remedy):
    (text,) = backend_for("Normed", method, 2, model={"arguments": {"early": False}}).preflight()
    assert "features.2.1 mixes the rows of a batch, as BatchNorm does" in text
    assert remedy in text


def test_auto_is_offered_the_entries_of_a_sequence():
    blocks = backend_for("Normed", {"cut": "auto"}).models.block_names
    assert {"features.0.0", "features.2.1"} <= set(blocks)


def test_a_frozen_front_keeps_its_statistics():
    backend = backend_for("Normed", {"cut": "features.0", "backward": "frozen_front"}, 2)
    weights = trained(backend)
    assert [int(weights[f"features.{index}.1.num_batches_tracked"]) for index in range(3)] == [0, STEPS, STEPS]
    assert not backend.warnings


@pytest.mark.parametrize(
    ("method", "front"),
    [
        ({"cut": 1}, 1),
        ({"cut": "embed"}, 1),
        ({"cut": 2}, 2),
        ({"cut": "blocks.1"}, 3),
        ({"cut": 1, "blocks": ["embed", "head"]}, 4),
    ],
)
def test_a_cut_counts_the_entries_of_a_list_unless_an_upgrade_has_recorded_other_blocks(method, front):
    backend = backend_for("Listed", method)
    assert backend.preflight() == []
    assert len(backend.run("split_init", "trunk", {}, {"part": 1})[0]["local"]) == 2 * front


@pytest.mark.parametrize(
    ("network", "method", "problem"),
    [
        (
            "PackedLstm",
            {"cut": "embed"},
            "a tensor from embed would cross it that has no axis with one entry per example",
        ),
        ("PackedLstm", {"cut": "embed"}, "; the nearest cut that works is between lstm and head"),
        ("LateInput", {"cut": 1, "tail": 1, "u_shaped": True}, "between embed and blocks.0: forward uses the examples"),
        ("TextEncoder", {"cut": 3, "wire": "int8"}, "a mask crosses it, which the codec in method.wire would change"),
        ("support.modules:Branching", {"cut": 1}, "cannot be cut"),
        ("support.modules:Baked", {"cut": 1}, "after second, forward does not make the same calls for every batch"),
    ],
)
def test_a_refusal_names_the_layer_and_what_to_do(network, method, problem, paths):
    (text,) = backend_for(network, method, paths=paths).preflight()
    assert problem in text
    assert len(text) < 330


def test_a_front_refuses_a_branch_on_data_without_the_whole_model():
    (text,) = backend_for("support.modules:Branching", {"cut": 1}, runs_root=False).preflight()
    assert "its control flow depends on data after first" in text


# -- what a node builds --------------------------------------------------------------------


def test_a_front_draws_no_large_tensor_of_the_trunk_and_gets_the_weights_of_the_whole(monkeypatch, tmp_path):
    backend = backend_for("Wide", {"cut": "first"}, runs_root=False)
    expected = build_module(backend.models.spec, seed=3, dtype=torch.float64).state_dict()
    materialised = []
    copy = torch.Tensor.copy_
    monkeypatch.setattr(torch.Tensor, "copy_", lambda to, source: materialised.append(to.numel()) or copy(to, source))
    monkeypatch.setattr("fog_learning.training.backends.models.build_module", None)
    assert backend.preflight() == []
    assert largest_difference(backend.models.module(0, 1).state_dict(), dict(list(expected.items())[:2])) == 0
    assert max(materialised, default=0) < 300 * 300
    assert largest_difference(backend.models.module(1, 3).state_dict(), dict(list(expected.items())[2:])) == 0
    assert max(materialised) == 300 * 300


def test_a_front_takes_only_its_tensors_from_the_weights_file(tmp_path):
    from safetensors.torch import save_file

    file = tmp_path / "start.safetensors"
    save_file({"first.weight": torch.ones(12, 64), "third.bias": torch.ones(10)}, file)
    options = {"model": {"weights": "start"}, "weights": {"start": str(file)}}
    front, root = (
        backend_for("support.modules:Pretrained", {"cut": 2}, runs_root=flag, **options) for flag in (False, True)
    )
    assert front.preflight() == root.preflight() == []
    assert front.weights == root.weights != ""
    assert front.models.module(0, 2).first.weight.eq(1).all()


@pytest.mark.parametrize(
    "make",
    [
        lambda: nn.Linear(601, 331),
        lambda: nn.Embedding(1001, 203, padding_idx=3),
        lambda: nn.LSTM(128, 128).double(),
        lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(128, 2, batch_first=True), 2),
        lambda: nn.init.orthogonal_(nn.Linear(256, 256).weight) is None or nn.Linear(2, 2),
        lambda: nn.utils.parametrizations.weight_norm(nn.Linear(256, 256)),
    ],
)
def test_deferred_weights_and_the_random_numbers_after_them_are_the_ordinary_ones(make):
    torch.manual_seed(0)
    expected, next_draw = make().state_dict(), torch.randn(3)
    torch.manual_seed(0)
    with DeferredInit() as deferred:
        module = make()
    assert torch.equal(torch.randn(3), next_draw)
    deferred.materialise()
    assert largest_difference(module.state_dict(), expected) == 0


def test_a_deferred_weight_reads_as_zeros():
    module, _ = build_deferred(resolve_model({"import": "support.networks:Wide"}, (4,), 2), 0, torch.float32)
    assert not module.second[2].weight.any()
    assert module.first.weight.any()


def test_a_plan_measures_a_module_only_if_its_code_may_run():
    spec = {"name": "cut", "method": {"name": "fcddt", "cut": "down"}, "model": {"import": "support.networks:UNet"}}
    spec["data"] = {"name": "digits"}
    assert measure_cut_module(spec, ()) == ()
    assert missing_measurement_note(spec).endswith("--allow-model support.networks")
    blocks = measure_cut_module(spec, ["support.networks"])
    assert [block.name for block in blocks] == ["down", "bottom", "up", "head"]
    assert blocks[0].output_shape == (3 * 8 * 8 + 3 * 4 * 4,), "the skip connection crosses too"
