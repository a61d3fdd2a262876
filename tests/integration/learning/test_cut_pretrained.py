"""A pretrained model is fine-tuned across a cut, and its frozen front runs without torch."""

from __future__ import annotations

import subprocess
import sys

import msgspec
import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

import foglearn
from fog_common.errors import ConfigError
from fog_coordinator.jobs.version_pinning import pin_versions
from fog_learning.core.registry import method_of
from fog_learning.core.torch_weights import as_arrays, as_weights
from fog_learning.job.pretrained import front_of
from fog_learning.training.backends.onnx_front import OnnxFrontBackend
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from foglearn.pretrained import with_pretrained_base
from support.example_projects import fogctl
from support.inline import InlineRun
from support.pretrained import checkpoint, write_photos, write_texts

A_FLEET = object()
"""Stands for a client, which a job that is only planned does not use."""


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pretrained")
    for kind in ("vit", "bert"):
        checkpoint(folder / kind, kind)
    write_photos(folder / "photos")
    write_texts(folder / "texts")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder))
        yield folder


def job(source, train="lora", **method):
    return {
        "name": "tuned",
        "method": {"name": "fcddt", "cut": 1, "round_steps": 3, **method},
        "model": {"name": "pretrained", "source": str(source), "train": train},
        "data": {"name": "texts"} if source.name == "bert" else {"name": "photos", "image": {"augment": ["flip"]}},
        "train": {"rounds": 1, "batch_size": 6, "lr": 0.1},
        "evaluation": {"where": "federated"},
    }


@pytest.mark.parametrize(
    ("kind", "train", "method"),
    [("vit", "all", {}), ("bert", "lora", {"cut": 2}), ("vit", "lora", {"cut": 2, "backward": "frozen_front"})],
)
def test_the_weights_are_those_of_the_uncut_network_with_the_same_trained_ones(home, kind, train, method):
    file = job_from(with_pretrained_base(job(home / kind, train, **method)))
    backend = TorchBackend(file, {"front-0": 0}, 1, device="cpu", threads=1)
    assert backend.preflight() == []
    run = InlineRun(file, backend, 1)
    run.run()

    module = backend.models.build_module()
    frozen = backend.models.changing_names(0, 2) if "backward" in method else set()
    optimiser = torch.optim.SGD([weight for name, weight in module.named_parameters() if name not in frozen], lr=0.1)
    for step in range(3):
        x, y = backend.batches.batch_at(0, step)
        module.zero_grad()
        cross_entropy(module(x), y).backward()
        optimiser.step()
    torch.testing.assert_close(dict(run.weights()), dict(module.state_dict()), atol=1e-4, rtol=1e-3)


@pytest.mark.parametrize(("kind", "method"), [("vit", {"wire": "int8"}), ("bert", {})])
def test_the_front_in_onnx_runtime_sends_and_evaluates_as_torch_does(home, kind, method):
    file = job_from(with_pretrained_base(job(home / kind, backward="frozen_front", **method), A_FLEET))
    assert method_of(file).light_roles(file) == ["front"]
    light, full = OnnxFrontBackend(file, {"front-0": 0}, 1), TorchBackend(file, {"front-0": 0}, 1, device="cpu")
    assert light.preflight() == full.preflight() == []
    assert (light.classes, light.examples) == (full.classes, full.examples)
    weights = full.run("split_init", "trunk", {}, {"part": 1})[0]
    assert not weights["local"]

    params = {"slot": 0, "step": 7, "index": 0, "count": 1}
    outputs = [each.run("front_forward", "front-0", weights, params)[0] for each in (light, full)]
    assert outputs[0].keys() == outputs[1].keys()
    sent = [each["rows"] for each in outputs]
    torch.testing.assert_close(dict(as_weights(sent[0])), dict(sent[1]), atol=1 if method else 1e-4, rtol=1e-3)

    def evaluate(front, convert):
        outputs, _ = front.run("front_evaluate", "front-0", weights, {"slot": 0, "batch": 0})
        answer = full.run("trunk_evaluate", "trunk", {**weights, **outputs}, {"part": 1})[0]["features"]
        inputs = {**weights, **outputs, "features": convert(answer)}
        return front.run("front_evaluate", "front-0", inputs, {"slot": 0, "batch": 1})[1]

    assert evaluate(light, as_arrays) == pytest.approx(evaluate(full, lambda answer: answer), abs=1e-3)

    program = (
        "import sys, json; from fog_learning.validation.job_reader import job_from;"
        "from fog_learning.core.backend import open_backend;"
        "backend = open_backend('onnx_front', job_from(json.load(sys.stdin)), {'front-0': 0}, 1);"
        "assert backend.preflight() == []; backend.run('front_forward', 'front-0', {}, {'slot': 0, 'step': 1, 'index': 0, 'count': 1});"
        "assert not {'torch', 'transformers'} & sys.modules.keys()"
    )
    spec = with_pretrained_base(job(home / kind, backward="frozen_front", **method), A_FLEET)
    subprocess.run([sys.executable, "-c", program], input=msgspec.json.encode(spec), check=True, timeout=120)


@pytest.mark.parametrize(
    ("method", "is_kept"), [({}, True), ({"cut": 2}, False), ({"backward": "cut_gradient"}, False)]
)
def test_a_front_that_was_copied_from_another_job_is_not_used(home, method, is_kept):
    class NoModels:
        def __getattr__(self, name):
            return lambda *arguments: ()

    spec = with_pretrained_base(job(home / "bert", backward="frozen_front"), A_FLEET)
    file = job_from({**spec, "method": spec["method"] | method})
    assert (front_of(pin_versions(file, method_of(file), NoModels())[0].model) is not None) == is_kept


@pytest.mark.parametrize(("cut", "has_onnx_front"), [([1, 2], True), ("auto", False)])
def test_a_chain_has_a_front_in_onnx_only_if_its_cuts_are_named(home, cut, has_onnx_front):
    spec = job(home / "bert", backward="frozen_front", cut=cut)
    assert (front_of(job_from(with_pretrained_base(spec, A_FLEET)).model) is not None) == has_onnx_front
    assert foglearn.simulate(spec, nodes=2).status.state == "finished"


def test_a_wrong_cut_is_refused_before_the_job_is_submitted(home):
    with pytest.raises(ConfigError, match=r"has no block 'middle'; it has backbone\.model\.embeddings, "):
        with_pretrained_base(job(home / "vit", cut="middle", backward="frozen_front"), A_FLEET)


def test_the_result_holds_the_adapters_and_answers_like_any_other(home, tmp_path, capsys):
    spec = job(home / "vit", backward="frozen_front")
    spec["train"] |= {"rounds": 8, "optimizer": "adam", "lr": 0.02}
    file = foglearn.simulate(spec, nodes=2).result().save(tmp_path)
    assert all("lora_" in name or name.startswith("head.") for name in load_file(file))
    assert fogctl(capsys, "predict", file, home / "photos")["accuracy"] > 0.8
