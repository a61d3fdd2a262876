"""The frozen base of a detector, exported from tiny random networks."""

import msgspec
import numpy as np
import pytest
import transformers

from fog_common.errors import ConfigError
from fog_common.wire.data.media import ImageInput
from fog_learning.job.pretrained import pretrained_of
from fog_learning.models.detector import FINE_FEATURES
from fog_learning.models.pretrained.base_file import GraphDescription, base_cache, read_description
from fog_learning.models.pretrained.base_session import BaseSession
from fog_learning.training.backends.base_features import BaseFeatures, BaseHost
from foglearn.frozen_base import pin_frozen_base
from foglearn.pretrained import with_pretrained_base
from support.checkpoints import checkpoint


@pytest.fixture(scope="module", autouse=True)
def cache(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield


def pinned(folder, size, **keys):
    job = {"model": {"name": "detector", "source": str(folder), **keys}, "data": {"image": {"size": size}}}
    return pretrained_of(with_pretrained_base(job)["model"])


@pytest.fixture(scope="module")
def section(tmp_path_factory, cache):
    """The base of a ResNet with four stages, for a size that is no multiple of its stride."""
    folder = checkpoint(tmp_path_factory.mktemp("resnet"), "resnet")
    config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8, 16, 24, 512], depths=[1] * 4)
    transformers.ResNetModel(config).save_pretrained(folder)
    return pinned(folder, [70, 90])


def test_the_base_stretches_photos_and_ends_at_the_stage_with_a_patch_for_16_pixels(section):
    base = section.pinned
    assert (base.image.size, base.image.fit, base.image.resize) == ((70, 90), "stretch", None)
    assert base.feature_shape == (24 + 4 * FINE_FEATURES, 4, 6)
    assert base_cache().path(base.file.digest).stat().st_size < 200_000  # the last stage alone has 900 kB


def test_the_cache_keeps_the_features_exactly_in_one_byte_each(section):
    photo = np.random.RandomState(0).randint(0, 256, section.raw_shape).astype(np.uint8)
    (features,) = BaseSession(section, {}).features(photo[None])
    stored = BaseFeatures(section, {}, 1, None, BaseHost()).compute(photo)
    assert features.std() > 10
    np.testing.assert_array_equal(np.frombuffer(stored, np.int8), features.ravel())


@pytest.mark.parametrize("name", ["ridge", "kmeans"])
def test_a_detectors_base_is_refused_for_a_model_from_sums(section, name):
    base = section.pinned
    description = read_description(base_cache().path(base.file.digest), "base:1")
    with pytest.raises(ConfigError, match=f"base:1 is a base for the model detector, and {name} needs it in another"):
        pin_frozen_base({"name": name}, "base:1", base.file, description, base.image)


def test_a_base_for_sums_is_refused_for_a_detector(section):
    description = read_description(base_cache().path(section.pinned.file.digest), "base:1")
    for_sums = msgspec.structs.replace(description, graph=GraphDescription((3, 32, 32), "float32", 1, (300, 2, 2)))
    with pytest.raises(ConfigError, match="base:1 is a base for ridge or kmeans, and detector needs it in another"):
        pin_frozen_base({"name": "detector"}, "base:1", section.pinned.file, for_sums, ImageInput((32, 32)))


@pytest.mark.slow
def test_a_transformer_takes_another_size_than_it_was_made_for(tmp_path):
    section = pinned(checkpoint(tmp_path, "vit"), [50, 64], precision="int8")
    assert BaseSession(section, {}).features(np.zeros((1, 3, 50, 64))).shape == (1, 16 + 4 * FINE_FEATURES, 6, 8)


@pytest.mark.parametrize(
    ("kind", "size", "error"),
    [("bert", 64, "it takes text, and a detector needs"), ("resnet", 1280, "at most 1024 pixels a side; lower data")],
)
def test_a_source_that_cannot_serve_is_refused_with_a_remedy(tmp_path, kind, size, error):
    with pytest.raises(ConfigError, match=error):
        pinned(checkpoint(tmp_path, kind), size)
