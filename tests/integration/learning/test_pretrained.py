"""Pretrained models from their source to a loaded result, with tiny checkpoints."""

from __future__ import annotations

import json
import shutil
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.numpy import load_file

import foglearn
from fog_common.errors import ConfigError, FogError
from fog_common.wire.api.models import Provenance
from fog_common.wire.api.requests import ReadModel
from fog_learning.data.images.pixels import fit_image
from fog_learning.job.pretrained import pretrained_of
from fog_learning.models.pretrained import network
from fog_learning.models.pretrained.base_file import base_cache, read_description
from fog_learning.models.pretrained.hub import HubCheckpoint
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from, load_job
from fogctl.show.versions import version_lines
from foglearn.pretrained import with_pretrained_base
from support.example_projects import fogctl
from support.operated import OperatedFleet
from support.pretrained import checkpoint, write_photos, write_texts
from support.terminal import SimClient


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pretrained")
    for kind in ("vit", "resnet", "bert"):
        checkpoint(folder / kind, kind)
    write_photos(folder / "photos")
    write_texts(folder / "texts")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder))
        yield folder


def job(source, train="head", data=None, **sections):
    return {
        "name": "tuned",
        "method": {"name": "fedavg", "local_steps": 8},
        "model": {"name": "pretrained", "source": str(source), "train": train},
        "data": {"name": "texts" if str(source).endswith("bert") else "photos", **(data or {})},
        "train": {"rounds": 4, "batch_size": 8, "optimizer": "adam", "lr": 0.03 if train == "head" else 0.01},
    } | sections


@pytest.mark.parametrize("train", ["head", "lora", "all"])
@pytest.mark.parametrize("kind", ["vit", "resnet", "bert"])
def test_the_result_holds_only_what_was_trained_and_answers_raw_inputs(home, tmp_path, capsys, kind, train):
    run = foglearn.simulate(job(home / kind, train), nodes=2)
    file = run.result().save(tmp_path)
    others = {"lora" if "lora_" in name else "base" for name in load_file(file) if not name.startswith("head.")}
    assert (
        others == {"head": set(), "lora": {"lora"}, "all": {"base"}}[train]
        and str(home).encode() not in file.read_bytes()
    )
    assert run.metrics["accuracy"] > 0.8
    assert (
        fogctl(capsys, "predict", file, home / ("texts/reports.csv" if kind == "bert" else "photos"))["accuracy"] > 0.8
    )


@pytest.mark.parametrize("kind", ["vit", "resnet"])
def test_the_features_are_those_that_transformers_gives_for_the_whole_photo(home, kind):
    from transformers import AutoImageProcessor, AutoModel

    section, image = (
        pretrained_of(with_pretrained_base(job(home / kind))["model"]),
        Image.open(home / "photos/red/red-1.jpg"),
    )
    whole = image.resize(section.base.image.size[::-1], Image.Resampling[section.base.image.resample.upper()])
    output = AutoModel.from_pretrained(home / kind)(
        **AutoImageProcessor.from_pretrained(home / kind, backend="pil")(
            whole, do_resize=False, do_center_crop=False, return_tensors="pt"
        )
    )
    expected = output.last_hidden_state[:, 0] if kind == "vit" else output.pooler_output.flatten(1)
    ours = network.load_backbone(section, {})(torch.tensor(fit_image(image, section.base.image)[None]))
    assert torch.allclose(ours, expected * network.FEATURE_NORM / expected.norm(), atol=1e-3)


def test_a_backbone_without_a_classifier_class_gives_its_own_features(home, tmp_path):
    """transformers has DINOv3's image processor only for torchvision. It stretches bilinearly, and normalises with
    ImageNet's statistics.
    """
    from transformers import AutoModel

    folder, image = checkpoint(tmp_path / "dinov3", "dinov3"), Image.open(home / "photos/red/red-1.jpg")
    section = pretrained_of(with_pretrained_base(job(folder))["model"])
    pixels = (np.asarray(image.resize((32, 32), Image.Resampling.BILINEAR)) / 255 - (0.485, 0.456, 0.406)) / (
        0.229,
        0.224,
        0.225,
    )
    expected = AutoModel.from_pretrained(folder)(torch.tensor(pixels.transpose(2, 0, 1)[None]).float()).pooler_output
    ours = network.load_backbone(section, {})(torch.tensor(fit_image(image, section.base.image)[None]))
    assert torch.allclose(ours, expected * network.FEATURE_NORM / expected.norm(), atol=1e-3)


def test_a_backbone_with_random_features_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="its features are random"):
        with_pretrained_base(job(checkpoint(tmp_path / "mae", "vit_mae")))


@pytest.mark.parametrize(("augment", "computed"), [([], [24, 0, 0]), (["flip", "crop"], [24, 24, 24])])
def test_features_are_computed_once_even_across_a_restart_unless_images_are_augmented(
    home, tmp_path, monkeypatch, augment, computed
):
    from fog_learning.training.backends.pretrained_features import FeatureExtractor

    file, calls, compute = (
        job_from(with_pretrained_base(job(home / "vit", data={"image": {"augment": augment}}))),
        [],
        FeatureExtractor.compute,
    )
    monkeypatch.setattr(FeatureExtractor, "compute", lambda *given: calls.append(1) or compute(*given))
    first, restarted = (TorchBackend(file, {"t": 0}, 1, feature_cache=tmp_path / "cache") for _ in range(2))
    counts, results = [], []
    for backend, number in ((first, 1), (first, 2), (restarted, 2)):
        calls.clear()
        results.append(
            backend.run("train", "t", {"weights": backend.models.initial_weights()}, {"round": number, "steps": 3})[0][
                "weights"
            ]
        )
        counts.append(len(calls))
    assert counts == computed and torch.equal(results[1]["head.linear.weight"], results[2]["head.linear.weight"])


def test_the_first_round_also_computes_the_features_for_evaluations(home, monkeypatch):
    backend = TorchBackend(
        job_from(with_pretrained_base(job(home / "vit", evaluation={"where": "federated"}))), {"t": 0}, 1
    )
    assert backend.preflight() == []
    trained, _ = backend.run("train", "t", {"weights": backend.models.initial_weights()}, {"steps": 1})
    monkeypatch.setattr(network.Backbone, "forward", lambda *_: pytest.fail("the base ran again"))
    assert backend.run("evaluate_local", "t", trained, {})[1]["examples"] == 5


def test_a_damaged_cache_of_features_stops_nothing(home, tmp_path):
    (tmp_path / "cache").write_text("not a database" * 100)
    assert (
        TorchBackend(
            job_from(with_pretrained_base(job(home / "vit"))), {"t": 0}, 1, feature_cache=tmp_path / "cache"
        ).preflight()
        == []
    )


@pytest.mark.parametrize("method", ["fog", "gossip", "ditto", "centralized"])
def test_other_methods_train_the_head(home, method):
    more = {"ditto": {"evaluation": {"where": "federated"}}, "centralized": {"privacy": {"share_samples": True}}}.get(
        method, {}
    )
    assert foglearn.simulate(job(home / "vit", method={"name": method}, **more), nodes=3).metrics["accuracy"] > 0.8


def test_an_array_of_images_is_resized_too(home):
    (home / "array").mkdir()
    np.savez(home / "array/a.npz", x=np.repeat([20, 230] * 10, 36).reshape(20, 6, 6).astype(np.uint8), y=[0, 1] * 10)
    assert (
        foglearn.simulate(job(home / "resnet", data={"name": "array", "image": {"size": 16}}), nodes=2).metrics[
            "accuracy"
        ]
        == 1
    )


def test_shards_give_the_same_base_and_a_folder_is_relative_to_the_job_file(home, tmp_path):
    checkpoint(tmp_path / "mine", "vit", max_shard_size="10KB")
    (tmp_path / "job.yaml").write_text(json.dumps(job("mine")))
    assert len(list(tmp_path.glob("mine/*.safetensors"))) > 1
    assert (
        with_pretrained_base({"model": load_job(tmp_path / "job.yaml").model})["model"]["base"]
        == with_pretrained_base(job(home / "vit"))["model"]["base"]
    )


def test_a_result_without_its_base_says_how_to_get_it(home, tmp_path, monkeypatch):
    result = foglearn.simulate(job(home / "vit"), nodes=2).result()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with pytest.raises(ConfigError, match="base vit is not on this machine"):
        result.load()
    with pytest.raises(ConfigError, match="is not the base vit"):
        result.load(weights={"vit": home / "resnet/model.safetensors"})


def test_a_personalised_model_takes_its_base_from_the_file_that_is_named(home, tmp_path, monkeypatch):
    method = {"name": "fedavg", "local_steps": 8, "layers": ["head"]}
    spec = job(home / "vit", "lora", method=method, own_models={"to": "result"}, evaluation={"where": "none"})
    file = foglearn.simulate(spec, nodes=2).result().save(tmp_path)
    base = base_cache().path(pretrained_of(with_pretrained_base(spec)["model"]).pinned.file.digest)
    photos = [home / "photos/red/red-3.jpg"]
    expected = foglearn.load(file, node="node-1")(photos)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "empty"))
    assert torch.equal(foglearn.load(file, node="node-1", weights={"vit": base})(photos), expected)


@pytest.mark.parametrize(
    ("kind", "changes", "sentence"),
    [
        ("vit", {"data.name": "texts"}, "takes images, but data set texts"),
        ("bert", {"data.name": "photos"}, "takes text, but data set photos"),
        ("vit", {"data.image.size": 48}, "remove data.image.size"),
        ("bert", {"model.max_tokens": 500}, "lower model.max_tokens"),
        ("vit", {"model.lora_rank": 4}, "only `train: lora`"),
        ("vit", {"model.train": "top"}, "model.train"),
        ("vit", {"method": {"name": "fcddt"}}, "set it to lora or all"),
        ("absent", {}, "is not a folder"),
    ],
)
def test_a_job_that_cannot_work_is_refused_with_the_reason(home, kind, changes, sentence):
    with pytest.raises(FogError, match=sentence):
        foglearn.simulate(job(home / kind), nodes=2, changes=changes)


def configured(folder, **keys):
    (folder / "config.json").write_text(json.dumps(json.loads((folder / "config.json").read_text()) | keys))


@pytest.mark.parametrize(
    ("spoil", "sentence"),
    [
        (lambda folder: (folder / "model.safetensors").rename(folder / "pytorch_model.bin"), "only as a pickle"),
        (lambda folder: (folder / "model.safetensors").write_bytes(b"version 1"), "cannot be used: SafetensorError"),
        (lambda folder: (folder / "preprocessor_config.json").unlink(), "no preprocessor_config.json"),
        (lambda folder: configured(folder, auto_map={"AutoModel": "mine.Model"}), "code of its own"),
        (lambda folder: configured(folder, model_type="whisper"), "no image or text encoder"),
        (lambda folder: configured(folder, model_type="maskformer"), "no image or text encoder"),
        (lambda folder: configured(folder, num_hidden_layers=2), "its weights lack"),
    ],
)
def test_an_unusable_checkpoint_is_refused_with_its_specific_reason(home, tmp_path, spoil, sentence):
    spoil(folder := shutil.copytree(home / "vit", tmp_path / "vit"))
    with pytest.raises(ConfigError, match=sentence):
        with_pretrained_base(job(folder))


@pytest.fixture
def licensed(home, tmp_path):
    (shutil.copytree(home / "vit", tmp_path / "vit") / "README.md").write_text("---\nlicense: cc-by-nc-4.0\n---\n")
    return tmp_path / "vit"


def test_a_model_card_does_not_change_the_base_that_a_simulations_result_needs(home, licensed):
    assert (
        with_pretrained_base(job(licensed))["model"]["base"] == with_pretrained_base(job(home / "vit"))["model"]["base"]
    )


def test_the_licence_goes_into_the_base_and_the_registry(licensed):
    client, notes = SimClient(OperatedFleet(1)), []
    file = pretrained_of(with_pretrained_base(job(licensed), client, push=True, log=notes.append)["model"]).base.file
    assert read_description(base_cache().path(file.digest), "base").provenance == Provenance(licence="cc-by-nc-4.0")
    assert notes == ["vit is in the registry as base-vit:1 (licence: cc-by-nc-4.0)"]
    assert ["licence", "cc-by-nc-4.0"] in [line.split() for line in version_lines(client.ask(ReadModel("base-vit")))]


@pytest.mark.parametrize(
    ("card", "shown"),
    [
        (b"---\nlicense: mit\ntags:\n- vision\n---\n# Model\n---\nlicense: other\n---\n", "mit"),
        (b"\xef\xbb\xbf\r\n---\r\nlicense: mit\r\n---\r\ncaf\xe9", "mit"),
        (b"---\nlicense: [mit, apache-2.0]\n---", "mit, apache-2.0"),
        (
            b"---\nlicense: other\nlicense_name: dinov3-license\nlicense_link: LICENSE.md\n---\n",
            "dinov3-license, LICENSE.md",
        ),
        (b"---\nlicense: " + b"x" * 999 + b"\n---\n", "x" * 255),
        (b"---\nlicense: {a: b}\n---\n", None),
        (b"---\nlicense: [mit\n---\n", None),
        (b"---\ntext\n---\n", None),
        (b"# Model\nlicense: mit\n", None),
    ],
)
def test_the_licence_is_read_from_the_model_cards_metadata(tmp_path, card, shown):
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "README.md").write_bytes(card)
    assert getattr(HubCheckpoint(str(tmp_path)).provenance(), "licence_text", None) == shown


def test_a_configuration_cannot_name_a_kernel():
    keys = dict.fromkeys(("attn_implementation", "_attn_implementation_internal"), "some/kernel")
    assert network.safe_config({"model_type": "vit", **keys})._attn_implementation is None


def test_the_hub_is_asked_once_and_never_for_a_pickle(home, tmp_path, monkeypatch):
    from huggingface_hub import constants

    (shutil.copytree(home / "vit", tmp_path / "good") / "README.md").write_text("---\nlicense: apache-2.0\n---\n")
    (shutil.copytree(home / "vit", tmp_path / "old") / "model.safetensors").rename(tmp_path / "old/pytorch_model.bin")
    fetched = []

    class Hub(BaseHTTPRequestHandler):
        def do_HEAD(self):
            parts = self.path.split("/")
            file = tmp_path / parts[2] / parts[-1]
            content = file.read_bytes() if file.is_file() else b""
            self.send_response(200 if content else 404)
            error = {} if content else {"X-Error-Code": "EntryNotFound" if file.parent.is_dir() else "RepoNotFound"}
            for item in {
                "X-Repo-Commit": "a" * 40,
                "ETag": f'"{len(content):040x}"',
                "Content-Length": len(content),
                **error,
            }.items():
                self.send_header(*item)
            self.end_headers()
            return content

        def do_GET(self):
            fetched.append(self.path)
            self.wfile.write(self.do_HEAD())

    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, url)
        for name, value in {
            "ENDPOINT": url,
            "HUGGINGFACE_CO_URL_TEMPLATE": template,
            "HF_HUB_CACHE": str(tmp_path / "hub"),
            "HF_HUB_ETAG_TIMEOUT": constants.DEFAULT_ETAG_TIMEOUT,  # whatever the environment says
        }.items():
            monkeypatch.setattr(constants, name, value)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        pinned = with_pretrained_base(job("plant/good"))
        assert HubCheckpoint("plant/good").provenance() == Provenance(
            repository="plant/good", commit="a" * 40, licence="apache-2.0"
        )
        for name, sentence in (("plant/old", "only as a pickle"), ("plant/typo", "the hub has no model plant/typo")):
            with pytest.raises(ConfigError, match=sentence):
                with_pretrained_base(job(name))
        server.shutdown()
    assert with_pretrained_base(job("plant/good")) == pinned and not any(path.endswith(".bin") for path in fetched)
    next(tmp_path.glob("hub/*good/snapshots/*/README.md")).unlink()  # an earlier release did not download it
    assert HubCheckpoint("plant/good").provenance() == Provenance(repository="plant/good", commit="a" * 40)
    with pytest.raises(FogError, match=f"the hub at {url} cannot be reached"):
        with_pretrained_base(job("plant/other"))
