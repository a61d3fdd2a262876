"""The frozen base of a model from sums: its export, its features on a node, and the serving of a result with it."""

import os
import subprocess
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec
import numpy as np
import onnx
import pytest
import torch
from msgspec.structs import replace

import foglearn
from fog_common.errors import ConfigError
from fog_common.files.store import BadFile, MemoryFileStore
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.serving.deployment import ProviderState, Release
from fog_learning.core.model_card import read_card
from fog_learning.job.pretrained import frozen_base_of, pretrained_of
from fog_learning.models.pretrained import base_session, graph_parts
from fog_learning.models.pretrained.base_file import base_cache, find_base, read_description, store_base
from fog_learning.models.pretrained.base_session import BaseSession
from fog_learning.models.pretrained.frozen_graph import pack_frozen_base
from fog_learning.models.pretrained.network import load_backbone
from fog_learning.serving.export import base_graph
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source, verify_node_export
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.held_inputs import HeldInputs
from fog_learning.serving.providers.choice import ProviderSelector
from fog_learning.serving.providers.process import ProviderLimits
from fog_learning.serving.runtime import base_providers, shared_base
from fog_learning.serving.runtime.backend import read_model
from fog_learning.serving.runtime.base_providers import accelerate_base
from fog_learning.serving.runtime.onnx_backend import OnnxBackend
from fog_learning.training.backends.base_features import BaseHost
from fog_learning.training.backends.sums import SumsBackend
from fog_learning.training.captured import CAPTURED_DATASET_NAME, write_captured
from fog_learning.validation.job_reader import job_from
from foglearn.answers.local_model import LocalModel
from foglearn.pretrained import with_pretrained_base
from support.answers import predict as predict_served
from support.checkpoints import WORDS
from support.pretrained import checkpoint, write_photos, write_texts
from support.providers import InProcessProvider
from support.serving import serving_job
from support.shared_bases import assert_head_answers_as_whole_file, loaded, stored
from support.sums_results import result_bytes, sums_card


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("frozen")
    for kind in ("vit", "resnet", "bert"):
        checkpoint(folder / kind, kind)
    write_photos(folder / "photos", per_class=20)
    write_texts(folder / "texts")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder))
        yield folder


def job(source, name="ridge", data=None, **model):
    return {
        "name": "sums",
        "method": {"name": "fedavg"},
        "model": {"name": name, "source": str(source), **model},
        "data": {"name": "texts" if str(source).endswith("bert") else "photos", **(data or {})},
    }


def pinned(*arguments, **keys):
    return frozen_base_of(with_pretrained_base(job(*arguments, **keys))["model"])


def examples_for(section, count=4):
    rng = np.random.default_rng(0)
    if section.base.image:
        return rng.integers(0, 256, (count, *section.raw_shape)).astype(np.float32)
    tokens = rng.integers(0, 14, (count, *section.raw_shape))
    tokens[1:, 9:] = -1
    return tokens.astype(np.float32)


def torch_backbone(source):
    return load_backbone(pretrained_of(with_pretrained_base(job(source, "pretrained"))["model"]), {})


@pytest.fixture(scope="module")
def result(home, tmp_path_factory):
    return foglearn.simulate(job(home / "vit"), nodes=1).result().save(tmp_path_factory.mktemp("result"))


# -- the export --------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["vit", "resnet", "bert"])
def test_ridge_gets_the_features_of_a_trained_head(home, kind):
    section = pinned(home / kind)
    x = examples_for(section)
    expected = torch_backbone(home / kind)(torch.tensor(x)).detach().numpy()
    assert BaseSession(section, {}).features(x) == pytest.approx(expected, abs=1e-3)


def test_kmeans_gets_the_unit_length_token_of_each_patch_at_its_place(home):
    section = pinned(home / "vit", "kmeans")
    x = examples_for(section)
    tokens = torch_backbone(home / "vit").encode_images(torch.tensor(x)).last_hidden_state.detach().numpy()
    patches = BaseSession(section, {}).features(x)
    assert patches.shape == (4, 16, 4, 4)
    second_row_last_column = tokens[:, 1 + 4 + 3]
    expected = second_row_last_column / np.linalg.norm(second_row_last_column, axis=1, keepdims=True)
    assert patches[:, :, 1, 3] == pytest.approx(expected, abs=1e-4)


def test_both_models_share_one_file_and_see_the_whole_photo(home):
    ridge, kmeans = (pinned(home / "resnet", name).base for name in ("ridge", "kmeans"))
    assert ridge.file == kmeans.file
    assert (ridge.image.fit, ridge.feature_shape) == ("stretch", (16,))
    assert (kmeans.image.fit, kmeans.image.resize, kmeans.feature_shape) == ("stretch", None, (16, 7, 7))
    assert pinned(home / "resnet", "kmeans", {"image": {"fit": "pad"}}).base.image.fit == "pad"


def test_kmeans_on_texts_gets_pooled_features(home):
    assert pinned(home / "bert", "kmeans").base.feature_shape == (16,)


def test_an_export_on_another_machine_gives_the_same_file(home, tmp_path, monkeypatch):
    first = pinned(home / "resnet").base.file
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert pinned(home / "resnet").base.file == first


def test_a_second_job_and_its_node_import_neither_torch_nor_onnx(home):
    pinned(home / "vit")
    code = f"""
import sys
from fog_learning.training.backends.sums import SumsBackend
from fog_learning.validation.job_reader import job_from
from foglearn.pretrained import with_pretrained_base
backend = SumsBackend(job_from(with_pretrained_base({job(home / "vit")})), {{"t": 0}}, 1)
assert backend.preflight() == [] and backend.rows.train(0).x.read().shape[1] == 16
print(*sorted({{"torch", "onnx", "transformers", "safetensors", "onnxruntime"}} & sys.modules.keys()))
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == ["onnxruntime"]


def test_a_changed_folder_is_exported_again(home, tmp_path):
    folder = checkpoint(tmp_path / "resnet", "resnet")
    first = pinned(folder)
    settings = folder / "preprocessor_config.json"
    settings.write_text(settings.read_text().replace("0.4, 0.5", "0.1, 0.5"))
    assert pinned(folder).base.file != first.base.file


@pytest.mark.parametrize("kind", ["vit", "resnet"])
def test_int8_is_smaller_and_nearly_the_same_in_any_batch(home, kind):
    full, small = pinned(home / kind), pinned(home / kind, precision="int8")
    x = examples_for(full)
    expected, actual = (BaseSession(section, {}).features(x) for section in (full, small))
    assert small.base.file.size_bytes < full.base.file.size_bytes
    assert 0 < np.linalg.norm(actual - expected) < 0.05 * np.linalg.norm(expected)
    graph = base_session.read_complete_graph(find_base(small, {}), base_session.output_ending("base/pooled"))
    (in_one_batch,) = ProbeSession(graph).run({"input": np.concatenate([x, 100 * x])})
    assert in_one_batch[:4] == pytest.approx(actual, abs=1e-4)


def test_int8_that_changes_the_features_too_much_is_refused(home, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setitem(base_graph.MAX_ERROR, "int8", 1e-5)
    with pytest.raises(ConfigError, match=r"model.source: .* in int8, its features differ .* remove model.precision"):
        pinned(home / "resnet", precision="int8")


def test_a_size_that_the_network_does_not_take_is_refused(home):
    with pytest.raises(ConfigError, match=r"shape \(3, 48, 48\); remove data.image.size"):
        pinned(home / "vit", data={"image": {"size": 48}})


class Registry:
    """Answers as a coordinator whose only version is this file, which the cache has already."""

    def __init__(self, file):
        self.version = self
        self.source, self.ref = file, "base-tiny:1"

    def ask(self, request):
        return self


def test_a_base_in_the_registry_brings_its_precision(home):
    base = pinned(home / "vit", "kmeans", precision="int8").base
    model = with_pretrained_base(job("base-tiny:1", "kmeans"), Registry(base.file))["model"]
    assert (model["precision"], frozen_base_of(model).base) == ("int8", base)


@pytest.mark.parametrize(
    ("made_for", "spec", "message"),
    [
        ("pretrained", job("base-tiny:1"), "a base for the model pretrained, and ridge needs it in another form"),
        (
            "ridge",
            job("base-tiny:1", "pretrained"),
            "a base for ridge, kmeans or detector, and pretrained needs it in another",
        ),
        ("ridge", job("base-tiny:1", precision="int8"), "model.precision: base-tiny:1 has float32 weights"),
        ("ridge", job("base-tiny:1", data={"image": {"size": 64}}), r"data.image.size: .* for \[32, 32\] pixels"),
    ],
)
def test_a_base_in_the_registry_that_does_not_suit_the_job_is_refused(home, made_for, spec, message):
    file = pretrained_of(with_pretrained_base(job(home / "vit", made_for))["model"]).base.file
    with pytest.raises(ConfigError, match=message):
        with_pretrained_base(spec, Registry(file))


# -- on a node ---------------------------------------------------------------------------------


def test_a_node_computes_each_photo_once_for_all_rounds_and_jobs(home, tmp_path, monkeypatch):
    spec = job_from(with_pretrained_base(job(home / "vit", "kmeans")))
    computed = []
    features = BaseSession.features
    monkeypatch.setattr(BaseSession, "features", lambda self, x: computed.append(len(x)) or features(self, x))
    first, later = (SumsBackend(spec, {"t": 0}, 1, feature_cache=tmp_path / "cache").rows.train(0).x for _ in range(2))
    patches = first.read()
    assert np.array_equal(first[::-1].read(), patches[::-1]) and np.array_equal(later.read(), patches)
    assert sum(computed) == len(patches)
    assert np.linalg.norm(patches.astype(float), axis=1) == pytest.approx(1, abs=1e-3)


def test_a_node_without_the_base_reads_the_shape_and_asks_for_the_base_only_for_features(home, tmp_path, monkeypatch):
    spec = job_from(with_pretrained_base(job(home / "vit")))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    requests = []
    backend = SumsBackend(spec, {}, 1, evaluates=False, base_host=BaseHost(on_missing=lambda: requests.append(1)))
    assert (backend.preflight(), backend.spec.classes, requests) == ([], 3, [])
    with pytest.raises(ConfigError, match="is not on this machine"):
        backend.rows.test().x.read()
    assert requests == [1]


def test_captured_photos_get_features_too(home, result, tmp_path):
    spec = with_pretrained_base(job(home / "vit"))
    section = frozen_base_of(spec["model"])
    photos = examples_for(section).astype(np.uint8)
    with (tmp_path / "captured.npz").open("wb") as stream:
        write_captured(stream, [photos], ["float32"], [0, 1, 2, 0])
    _, inputs = read_card("result", result.read_bytes())
    paths = {CAPTURED_DATASET_NAME: str(tmp_path / "captured.npz")}
    retraining = job_from(spec | {"retrain": {"model": "sums:1"}})
    x = SumsBackend(retraining, {"t": 0}, 1, paths, inherited=inputs).rows.train(0).x
    assert len(x) > 40
    assert np.array_equal(x[-4:].read(), BaseSession(section, {}).features(photos))


def test_a_node_without_onnxruntime_says_so(home, monkeypatch):
    spec = job_from(with_pretrained_base(job(home / "vit")))
    monkeypatch.setattr(base_session, "find_spec", lambda name: None if name == "onnxruntime" else find_spec(name))
    (problem,) = SumsBackend(spec, {"t": 0}, 1).preflight()
    assert "needs onnxruntime here: pip install 'foglearn[serve]'" in problem


def test_a_base_that_is_not_what_the_job_says_is_refused(home):
    section = pinned(home / "vit")
    with pytest.raises(ConfigError, match=r"model\.base does not describe the file"):
        BaseSession(replace(section, base=replace(section.base, width=17)), {})


def test_a_base_whose_graph_is_not_what_its_file_says_is_refused(home):
    section = pinned(home / "vit")
    file = find_base(section, {})
    description, graph = read_description(file, ""), base_session.read_complete_graph(file, b"")

    def open_base(width, graph):
        stored = store_base(lambda path: path.write_bytes(pack_frozen_base(replace(description, width=width), graph)))
        BaseSession(replace(section, base=replace(section.base, file=stored, width=width)), {})

    with pytest.raises(ConfigError, match="does not give the features that its file describes"):
        open_base(17, graph)
    with pytest.raises(ConfigError, match="does not run here"):
        open_base(16, graph[:1000])


def test_a_base_cannot_take_weights_from_another_file_of_the_node(home, tmp_path):
    section = pinned(home / "vit")
    file = find_base(section, {})
    model = onnx.ModelProto.FromString(base_session.read_complete_graph(file, b""))
    tensor = max(model.graph.initializer, key=lambda tensor: len(tensor.raw_data))
    (tmp_path / "weights").write_bytes(tensor.raw_data)
    onnx.external_data_helper.set_external_data(tensor, str(tmp_path / "weights"))
    tensor.ClearField("raw_data")
    content = pack_frozen_base(read_description(file, ""), model.SerializeToString())
    stored = store_base(lambda path: path.write_bytes(content))
    with pytest.raises(ConfigError, match="does not run here: its graph has weights in other files"):
        BaseSession(replace(section, base=replace(section.base, file=stored)), {})


def test_the_base_computes_on_the_cpu_if_the_nodes_provider_is_missing(home):
    section = pinned(home / "vit", "kmeans")
    x = examples_for(section)
    session = BaseSession(section, {}, accelerate=partial(accelerate_base, ["tensorrt"], ProviderLimits()))
    assert session.features(x) == pytest.approx(BaseSession(section, {}).features(x), abs=1e-4)


def test_the_base_moves_to_a_provider_that_gives_the_same_features(home, monkeypatch):
    section = pinned(home / "vit", "kmeans")
    x = examples_for(section)
    selectors = []

    def load(content):
        return ProbeSession(content).run

    def new_selector(configured, built, new_process):
        selectors.append(ProviderSelector(configured, ["cuda"], lambda name: InProcessProvider(load)))
        return selectors[0]

    monkeypatch.setattr(base_providers, "ProviderSelector", new_selector)
    session = BaseSession(section, {}, accelerate=partial(accelerate_base, ["cuda"], ProviderLimits()))
    selectors[0].wait_until_idle()
    assert session.features(x) == pytest.approx(BaseSession(section, {}).features(x), abs=1e-4)
    assert selectors[0].state() == ProviderState(("cuda",))


def test_a_base_opens_without_a_temporary_folder(home, monkeypatch):
    section = pinned(home / "vit")
    expected = BaseSession(section, {}).features(examples_for(section))
    monkeypatch.setattr("tempfile.tempdir", os.devnull)
    assert np.array_equal(BaseSession(section, {}).features(examples_for(section)), expected)


# -- the result --------------------------------------------------------------------------------


def test_a_serving_node_builds_the_model_from_the_base_that_it_trained_with(home, result):
    section = pinned(home / "vit")
    files = export_source(result.read_bytes())
    release = Release(1, files.export)
    base, head = release.files
    assert base == section.base.file and head.size_bytes < 2000
    store = MemoryFileStore()
    store.put(base_cache().path(base.digest).read_bytes())
    assert not release.mark_stored_files(lambda file: store.size(file.digest) is not None).is_stored
    store.put(files.contents[head.digest])
    assert release.mark_stored_files(lambda file: store.size(file.digest) is not None).is_stored
    assert read_model(store, files.export) == files.full_model_bytes
    with pytest.raises(BadFile, match="do not make up the file"):
        read_model(store, replace(files.export, whole=head))


def test_the_export_answers_as_the_loaded_result_does(home, result):
    files = export_source(result.read_bytes())
    x = examples_for(pinned(home / "vit"))
    expected = foglearn.load(result)(torch.tensor(x)).detach().numpy()
    assert files.export.signature.batches and files.export.signature.classes == ("blue", "green", "red")
    assert ProbeSession(files.full_model_bytes).run({"input": x})[0] == pytest.approx(expected, rel=1e-3, abs=1e-2)


def test_an_array_of_images_is_resized_for_the_base(home):
    labels = np.arange(40) % 2
    images = np.random.default_rng(0).integers(0, 50, (40, 3, 10, 10)) + 200 * labels[:, None, None, None]
    (home / "arrays").mkdir()
    np.savez(home / "arrays/train.npz", x=images.astype(np.uint8), y=labels)
    assert foglearn.simulate(job(home / "vit", data={"name": "arrays"}), nodes=1).metrics["accuracy"] == 1


def test_a_model_of_texts_is_served_with_its_tokenizer(home, tmp_path):
    run = foglearn.simulate(job(home / "bert"), nodes=2)
    assert run.metrics["accuracy"] > 0.8
    assert export_source(run.result().save(tmp_path).read_bytes()).export.signature.text.max_tokens == 128


def test_a_text_that_is_longer_than_the_tokens_is_read_to_its_end(home, tmp_path):
    spec = job(home / "bert")
    spec["model"]["max_tokens"] = 4
    result = foglearn.simulate(spec, nodes=1).result().save(tmp_path)
    model, served = foglearn.load(result), LocalModel.of_export("m", export_source(result.read_bytes()))
    first, second = WORDS.values()
    texts = [" ".join([first[0]] * 30 + [last[0]] * 4) for last in (first, second)]
    scores = model(texts).detach().numpy()
    assert not np.allclose(*scores, atol=1e-3)
    assert predict_served(served, [np.array(texts, object)]).output == pytest.approx(scores, abs=1e-3)


def test_the_coordinator_takes_the_base_from_its_store_or_says_that_it_lacks_it(home, result, tmp_path, monkeypatch):
    base = find_base(pinned(home / "vit"), {})
    expected = export_source(result.read_bytes()).export
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "empty"))
    with pytest.raises(ConfigError, match="the registry lacks the pretrained base vit"):
        export_source(result.read_bytes(), store=MemoryFileStore())
    Path(tmp_path, base.name).write_bytes(base.read_bytes())
    output = subprocess.check_output([sys.executable, "-m", "fog_learning.serving.export", result, tmp_path])
    export = msgspec.json.decode(output, type=type(expected))
    assert (export.whole, export.parts) == (expected.whole, expected.parts)


def test_a_node_is_not_trusted_with_the_export(result):
    export = replace(export_source(result.read_bytes()).export, precision="int8")
    with pytest.raises(ConfigError, match="only the coordinator exports"):
        verify_node_export(export, MemoryFileStore(), result.read_bytes())


# -- one base for several heads ----------------------------------------------------------------


@pytest.fixture(scope="module")
def exports(home, result, tmp_path_factory):
    """The first two have one base, of which they take different features."""
    section = pinned(home / "vit", "kmeans")  # as earlier releases have trained it
    inputs = Inputs(section.base.feature_shape, (0.0,), (1.0,))
    centres = result_bytes(sums_card("kmeans", inputs, source=section.source, base=msgspec.to_builtins(section.base)))
    texts = foglearn.simulate(job(home / "bert"), nodes=1).result().save(tmp_path_factory.mktemp("result"))
    return [export_source(each) for each in (result.read_bytes(), centres, texts.read_bytes())]


@pytest.fixture
def base_runs(monkeypatch):
    """Has the rows of each run of a base. Even the small weights of these bases are read from their stored file."""
    monkeypatch.setattr(shared_base, "_bases", WeakValueDictionary())
    rows, compute = [], shared_base.SharedBase._compute
    monkeypatch.setattr(graph_parts, "MIN_EXTERNAL_BYTES", 1024)
    monkeypatch.setattr(
        shared_base.SharedBase, "_compute", lambda base, x, options: rows.append(len(x)) or compute(base, x, options)
    )
    return rows


def test_heads_answer_as_their_whole_files_and_compute_a_photo_once(home, exports, tmp_path, base_runs):
    store = stored(tmp_path, *exports)
    sessions = [loaded(store, files.export) for files in exports]
    assert len(shared_base._bases) == 2 and sessions[2].tokenizer
    base_runs.clear()
    for session, files, kind in zip(sessions, exports, ("vit", "vit", "bert"), strict=True):
        assert_head_answers_as_whole_file(session, files, {"input": examples_for(pinned(home / kind))})
    assert base_runs == [1, 1, 1, 1, 4]
    assert sessions[0].seconds({"input": examples_for(pinned(home / "vit"))}) > 0
    assert len(base_runs) == 9
    del session, sessions[0]
    assert len(shared_base._bases) == 2
    sessions.clear()
    assert not shared_base._bases


def test_an_interrupted_head_costs_the_other_nothing(home, exports, tmp_path):
    store = stored(tmp_path, *exports)
    first, second = (loaded(store, files.export) for files in exports[:2])
    feed = {"input": examples_for(pinned(home / "vit"), 1)}
    options = first.begin_batch(1)
    first.interrupt(1)
    with pytest.raises(Exception, match="terminate"):
        first.run(feed, options)
    assert_head_answers_as_whole_file(second, exports[1], feed)


@pytest.mark.usefixtures("base_runs")
def test_wrong_parts_do_not_load_and_leave_no_base_behind(exports, tmp_path):
    store, export = stored(tmp_path, *exports), exports[0].export
    assert "do not make up the file" in loaded(store, replace(export, whole=exports[1].export.whole))
    assert not shared_base._bases
    for file in export.node_files:
        store.append(file.digest, b"x")
        assert "is damaged" in loaded(store, export)


def test_held_inputs_are_computed_once_by_each_version(home, exports, tmp_path, base_runs):
    store, export = stored(tmp_path, exports[0]), exports[0].export
    backend = OnnxBackend(job_from(serving_job()), {}, 1)

    def infer(session, *requests):
        base_runs.clear()
        outputs, _ = backend.run("infer", "entry", {"session": session, "argument": requests}, {"batch": 1})
        return outputs["result"], sum(base_runs)

    photos = examples_for(pinned(home / "vit"), 2)
    still, other, copy = ((array_tensor(export.signature.inputs[0], photos[[row]]),) for row in (0, 1, 0))
    held, session = HeldInputs(still), loaded(store, export)
    (answer,), runs = infer(session, held.inputs)
    assert runs == 1
    (other_answer, repeated), runs = infer(session, other, held.inputs)
    assert runs == 1 and repeated is answer and other_answer != answer
    assert infer(session, copy) == ([answer], 1)
    del session
    assert infer(loaded(store, export), held.inputs) == ([answer], 1)
