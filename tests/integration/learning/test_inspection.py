"""Defects and the answer `unknown`, from `foglearn.train` to the served answer, on a tiny base."""

import shutil

import msgspec
import numpy as np
import pytest
import torch
import transformers
from msgspec.structs import replace
from PIL import Image

import foglearn
from fog_common.errors import ConfigError
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.data.media import ImageInput
from fog_coordinator.serving.rollout_candidate import _breaking_changes
from fog_learning.core.arrays import Arrays
from fog_learning.models.pretrained.base_file import BaseDescription, Preprocessing
from fog_learning.models.pretrained.network import Backbone
from fog_learning.serving.export.base_graph import drop_last_blocks, make_lean
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.messages import InferTensor, pack_bytes, pack_texts
from fog_learning.training.backends.baseline.photos import PhotoBaselineBackend
from fog_learning.validation.job_reader import job_from
from foglearn.answers.opening import open_model
from foglearn.pretrained import with_pretrained_base
from foglearn.training import choose_local_job
from support.example_projects import fogctl
from support.pretrained import checkpoint
from support.shared_bases import assert_head_answers_as_whole_file, loaded, stored

pytestmark = pytest.mark.filterwarnings("ignore:.* photos are few")
RED, BLUE, GREEN = (200, 60, 60), (60, 60, 200), (60, 200, 60)


def write_plates(folder, count, colour, seed=0, stained=False):
    folder.mkdir(parents=True, exist_ok=True)
    for index, noise in enumerate(np.random.default_rng(seed).integers(-15, 15, (count, 32, 32, 3))):
        pixels = (colour + noise).astype(np.uint8)
        if stained:
            pixels[:8, 24:] = GREEN
        Image.fromarray(pixels).save(folder / f"{index}.png")


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inspection")
    checkpoint(folder / "vit", "vit")
    write_plates(folder / "red/train/good", 36, RED)
    write_plates(folder / "red/test/good", 6, RED, seed=1)
    write_plates(folder / "red/test/stain", 4, RED, seed=2, stained=True)
    for name, colour in (("blue", BLUE), ("green", GREEN), ("colours/red", RED), ("colours/blue", BLUE)):
        write_plates(folder / name, 20, colour, seed=3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder))
        yield folder


def job_for(home, name):
    return choose_local_job(str(home / name), changes={"model.source": str(home / "vit")}).job


def trained(home, folder):
    return foglearn.train(folder, changes={"model.source": str(home / "vit")}).result()


def served(result, folder):
    file = result.save(folder)
    return open_model(file)


def answers(model, files, *cameras):
    inputs = [InferTensor("input", "BYTES", (len(files),), pack_bytes(file.read_bytes() for file in files))]
    inputs += [InferTensor("machine", "BYTES", (len(cameras),), pack_texts(cameras))] if cameras else []
    return flat_answers(model.signature, model.infer(inputs)[1].outputs)


@pytest.fixture(scope="module")
def red(home):
    return trained(home, home / "red")


def test_the_report_the_served_model_and_the_loaded_one_agree(home, red, tmp_path, capsys):
    assert red.report.summary == "4 of 4 defects caught and 0 of 6 good photos flagged in the test part."
    printed = fogctl(capsys, "predict", red.save(tmp_path), home / "red/test", "--draw", tmp_path / "marked")["answers"]
    assert [answer["anomaly"] for answer in printed] == [False] * 6 + [True] * 4
    assert printed[-1]["box"] == [0.75, 0, 1, 0.25]
    located = red.load().locate(sorted(home.glob("red/test/*/*")))
    assert located["score"].tolist() == pytest.approx([answer["ratio"] for answer in printed], rel=1e-3)


def test_a_node_runs_the_head_on_a_shared_base(red, tmp_path):
    files = export_source(red.save(tmp_path).read_bytes())
    session = loaded(stored(tmp_path, files), files.export)
    photos = np.random.default_rng(0).integers(0, 256, (2, *session.signature.file_row_shape)).astype(np.float32)
    for machines in ({}, {"machine": np.array([0, 1])}):
        assert_head_answers_as_whole_file(session, files, {"input": photos} | machines)


def test_the_test_part_sets_nothing_and_a_misfiled_defect_is_named(home, red, tmp_path):
    folder = shutil.copytree(home / "red/train", tmp_path / "red")
    shutil.copy(home / "red/test/stain/0.png", folder / "good/misfiled.png")
    result, files = trained(home, folder), sorted(home.glob("red/test/*/*"))
    assert "where the threshold is 1: good/misfiled.png" in str(result.report)
    assert result.load()(files).tolist() == pytest.approx(red.load()(files).tolist())


@pytest.mark.parametrize(
    "changes", [{}, {"privacy.secure_aggregation": True}, {"method.name": "fog"}], ids=["star", "masked", "tree"]
)
def test_six_nodes_give_the_model_of_one_but_for_their_blurring(home, red, changes):
    result, files = (
        foglearn.simulate(job_for(home, "red"), 6, changes=changes).result(),
        sorted(home.glob("red/test/*/*")),
    )
    assert result.report.summary == red.report.summary
    assert result.load()(files).tolist() == pytest.approx(red.load()(files).tolist(), rel=0.25)


def two_cameras(home, withhold=()):
    job = job_from(with_pretrained_base(job_for(home, "red")))
    nodes = [
        PhotoBaselineBackend(
            job, {"t": 0}, 2, paths={"red": str(home / name)}, place=MachinePlace(name), withhold=withhold
        )
        for name in ("red", "blue")
    ]

    def run_round(first):
        (one, offers), (other, more_offers) = (node._local_sums(0, first) for node in nodes)
        return Arrays({name: one[name] + other[name] for name in one}), offers + more_offers

    first, _ = run_round(None)
    return nodes[0]._join(first, *run_round(first))


def test_each_camera_is_judged_by_its_own_baseline(home, red, tmp_path):
    loaded, file = red.load(), tmp_path / "two.safetensors"
    loaded.model.photo_baselines = torch.frombuffer(
        bytearray(msgspec.msgpack.encode(two_cameras(home))), dtype=torch.uint8
    )
    loaded.save(file)
    model, photo = open_model(file), home / "red/test/good/0.png"
    own, other, new = answers(model, [photo] * 3, "red", "blue", "new")
    assert [own["score"], new["score"]] == pytest.approx(loaded([photo] * 2).tolist(), rel=1e-3)
    assert [(each["anomaly"], each["baseline"]) for each in (own, other, new)] == [
        (False, "own"),
        (True, "own"),
        (False, "fleet"),
    ]
    with pytest.raises(ConfigError, match="input 'machine'"):
        answers(model, [photo], "red", "blue")


def test_a_policy_keeps_baselines_or_scores_and_file_names_on_the_node(home):
    assert not any(camera.scenes for camera in two_cameras(home, ["own_model"]).cameras)
    unrated = two_cameras(home, ["rating"])
    assert b".png" not in msgspec.msgpack.encode(unrated)
    assert [(len(camera.scenes), camera.tallies.learned.photos) for camera in unrated.cameras] == [(1, 0)] * 2


@pytest.mark.parametrize(("second", "classes"), [("blue", ("blue", "red", "unknown")), ("unknown", ("red", "unknown"))])
def test_a_classifier_answers_unknown_to_what_resembles_no_class(home, tmp_path, second, classes):
    for part in ("train", "test"):
        shutil.copytree(home / "colours", tmp_path / "colours" / part)
        (tmp_path / "colours" / part / "blue").rename(tmp_path / "colours" / part / second)
    shutil.copy(home / "green/0.png", tmp_path / "colours/test/red/green.png")
    result = trained(home, tmp_path / "colours")
    assert "answers `unknown` to 1 of the test photos" in str(result.report)
    model, loaded = served(result, tmp_path), result.load()
    files = [home / name / "0.png" for name in ("red/test/good", "blue", "green")]
    assert model.signature.classes == loaded.classes == classes
    assert [answer["class"] for answer in answers(model, files)] == ["red", second, "unknown"]
    assert [classes[index] for index in loaded(files).argmax(1)] == ["red", second, "unknown"]
    assert (model.signature.image.fit, model.signature.image.resize) == ("stretch", None)


def test_the_new_models_may_follow_the_earlier_ones_in_a_rollout(home, red, tmp_path):
    new = served(red, tmp_path).signature
    assert not [*_breaking_changes(replace(new, outputs=new.outputs[:5], baselines=msgspec.UNSET), new)]
    new = served(trained(home, home / "colours"), tmp_path).signature
    old = replace(new, classes=("blue", "red"), outputs=(replace(new.outputs[0], shape=(-1, 2)),))
    assert not [*_breaking_changes(old, new), *_breaking_changes(new, old)]
    assert [*_breaking_changes(replace(old, classes=("red", "blue")), new)]


@pytest.mark.parametrize("kind", ["dinov2", "dinov2_with_registers", "dinov3_vit", "vit", "deit"])
def test_a_lean_transformer_gives_the_same_features_and_a_shortened_one_others(kind):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "num_hidden_layers": 4, "num_attention_heads": 2, "image_size": 32, "patch_size": 8}
    config = transformers.AutoConfig.for_model(kind, **sizes, initializer_range=0.2)
    description = BaseDescription(config.to_diff_dict(), Preprocessing(ImageInput((32, 32)), (0.0,), (1.0,)))
    backbone, x = (
        Backbone(description, transformers.AutoModel.from_config(config).state_dict()),
        torch.randn(2, 3, 32, 32),
    )
    expected = backbone(x)
    make_lean(backbone, needs_patches=False)
    assert torch.allclose(backbone(x), expected, atol=1e-3)
    assert drop_last_blocks(backbone) and not torch.allclose(backbone(x), expected, atol=1e-3)
