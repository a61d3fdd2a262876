"""The stored form of the model `baseline` for photos. It needs no numpy, so that the coordinator can read a result.

A camera's baseline has one scene, or one for each kind of photo that it takes. A photo is compared with the nearest.
"""

from __future__ import annotations

from math import prod
from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.errors import ConfigError
from fog_common.wire import tensors
from fog_common.wire.data.baselines import MAX_LEARNED_MACHINES, Baselines, LearnedMachine, MachineName
from fog_common.wire.serving.verdicts import Teaching, VerdictKeys
from fog_common.wire.types import MAX_FLEET_ITEMS
from fog_learning.models.baseline import Amount, decode_stored
from fog_learning.models.layers import Shape

PHOTO_BASELINES_FORMAT: Final = 1
PHOTO_BASELINES_TENSOR: Final = "photo_baselines"
"""The one tensor of a result, whose bytes are a `PhotoBaselines` in msgpack."""
SCORED_PATCHES: Final = 10
"""A photo's score is the mean of its worst patches."""
MAX_CAMERA_SCENES: Final = 8
MAX_TAUGHT_SCENES: Final = 8
MAX_SCENES: Final = 256
MAX_NAMED_PHOTOS: Final = 10
MAX_FILE_CHARS: Final = 120

Count = Annotated[int, Meta(ge=0, le=1 << 40)]
FileName = Annotated[str, Meta(max_length=MAX_FILE_CHARS + 3)]


class Scene(Struct, frozen=True):
    """A patch x has the score |(x - means[place]) @ whitening|². Both arrays are float16."""

    means: bytes
    whitening: bytes
    photos: Count
    threshold: Amount
    """The squared Mahalanobis distance per feature that has the score 1. With it, the covariance can be recovered."""
    example: FileName = ""

    def fits(self, shape: Shape) -> bool:
        if (len(self.means), len(self.whitening)) != (2 * prod(shape), 2 * shape[0] ** 2):
            return False
        # NaN and infinity have all five bits of the exponent set.
        return all(high_byte & 0x7C != 0x7C for high_byte in {*self.means[1::2], *self.whitening[1::2]})


class TaughtScene(Struct, frozen=True):
    """A further scene, from alarms that were normal."""

    keys: VerdictKeys
    scene: Scene


class Tally(Struct, frozen=True):
    photos: Count = 0
    alarms: Count = 0
    score_sum: Amount = 0.0


class Tallies(Struct, frozen=True):
    learned: Tally = Tally()
    """Each of these photos is scored by a baseline without it."""
    good: Tally = Tally()
    defects: Tally = Tally()
    """These two are the test part."""


class UnusualPhoto(Struct, frozen=True):
    file: FileName
    score: Amount


class Camera(Struct, frozen=True):
    name: MachineName
    photos: Count
    left_out: Count = 0
    scenes: Annotated[tuple[Scene, ...], Meta(max_length=MAX_CAMERA_SCENES)] = ()
    """Without any, it has the fleet's baseline, and its photos are in the fleet's tallies."""
    tallies: Tallies = Tallies()
    unusual: Annotated[tuple[UnusualPhoto, ...], Meta(max_length=MAX_NAMED_PHOTOS)] = ()
    taught: Annotated[tuple[TaughtScene, ...], Meta(max_length=MAX_TAUGHT_SCENES)] = ()
    teaching: Teaching = Teaching()

    @property
    def taught_scenes(self) -> tuple[Scene, ...]:
        return tuple(each.scene for each in self.taught)


class PhotoBaselines(Struct, frozen=True):
    pooled: Scene | None
    """That of all photos together. A lone camera needs none."""
    cameras: Annotated[tuple[Camera, ...], Meta(max_length=MAX_LEARNED_MACHINES)]
    photos: Count
    tallies: Tallies
    slots: Annotated[tuple[int, ...], Meta(max_length=MAX_FLEET_ITEMS)] = ()
    """Those of the job whose cameras have arrived."""
    format: int = PHOTO_BASELINES_FORMAT

    @property
    def machines(self) -> tuple[Camera, ...]:
        return self.cameras

    @property
    def all_scenes(self) -> tuple[Scene, ...]:
        return (*self.base_of(0), *(scene for camera in self.cameras for scene in camera.taught_scenes))

    def scenes_of(self, number: int) -> tuple[Scene, ...]:
        return (*self.base_of(number), *(self.cameras[number - 1].taught_scenes if number else ()))

    def base_of(self, number: int) -> tuple[Scene, ...]:
        """Take a camera's number from 1. For 0, which stands for any other camera, return those of all cameras."""
        pooled = (self.pooled,) if self.pooled else ()
        if number and (scenes := self.cameras[number - 1].scenes or pooled):
            return scenes
        return (*(scene for camera in self.cameras for scene in camera.scenes), *pooled)

    def for_signature(self) -> Baselines:
        machines = (
            LearnedMachine(
                each.name,
                bool(each.scenes or each.taught),
                taught_at=each.teaching.taught_at,
                learned_count=each.teaching.count,
                finished_period=each.teaching.finished_period,
                lasting=each.teaching.lasting,
            )
            for each in self.cameras
        )
        return Baselines(tuple(machines))


def read_photo_baselines(path: str, content: tensors.Buffer, shape: Shape) -> PhotoBaselines:
    """Return the baselines in a result for features of this shape. Raises ConfigError, or FormatError."""
    model = decode_stored(path, content, PHOTO_BASELINES_TENSOR, PHOTO_BASELINES_FORMAT, PhotoBaselines)
    scenes = model.all_scenes
    if not (
        len(shape) == 3
        and model.base_of(0)
        and len(scenes) <= MAX_SCENES
        and all(scene.fits(shape) for scene in scenes)
    ):
        raise ConfigError(f"{path}: its baselines do not suit its pretrained base; fetch the result again")
    return model
