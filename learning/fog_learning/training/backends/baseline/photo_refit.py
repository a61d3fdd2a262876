"""Runs a refit of the model `baseline` on the photos of one node (ADR 100)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import numpy as np
from msgspec import Meta
from msgspec.structs import replace

from fog_common.errors import FogError
from fog_common.wire.serving.sources import MAX_SOURCES
from fog_common.wire.serving.verdicts import AFTER_RESTORE
from fog_learning.core.arrays import Array, Arrays
from fog_learning.models.photo_baseline import Camera, PhotoBaselines, Tallies, read_photo_baselines
from fog_learning.sums.baseline.photos.camera import Photos, tally_of
from fog_learning.sums.baseline.photos.fitter import PhotoFitter
from fog_learning.sums.baseline.photos.fleet import refitted_baselines
from fog_learning.sums.baseline.photos.outputs import patches_of
from fog_learning.sums.baseline.teaching.refit import MachineRefit
from fog_learning.sums.baseline.teaching.samples import MachineData
from fog_learning.sums.baseline.teaching.stored_inputs import unpack_inputs
from fog_learning.training.backends.baseline.photos import PhotoBaselineBackend

CACHED_PHOTOS: Final = 48


class PhotoRefitBackend(PhotoBaselineBackend):
    """`parent` is the file of the version that is refitted. The fleet's baseline stays as it is."""

    _offers = msgspec.msgpack.Decoder(Annotated[list[Camera], Meta(max_length=MAX_SOURCES)])

    def __init__(self, *arguments: Any, parent: str, machines: Callable[[], list[MachineData]], **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._parent_file, self._read_machines = Path(parent), machines

    @cached_property
    def _parent(self) -> PhotoBaselines:
        return read_photo_baselines("the parent version", self._parent_file.read_bytes(), self._features.shape)

    def _first_photos(self) -> Photos | None:
        """The first recording may have been deleted, and a node that has joined later has none."""
        with suppress(FogError, OSError):
            return self._all_parts.train if self.job.data.name in self._paths else None
        return None

    def _patches_of(self, content: bytes) -> Array:
        (pixels,) = unpack_inputs(content).values()
        return patches_of(self._features.of_example(pixels[0]))

    @cached_property
    def _refitted(self) -> list[Camera]:
        parent, signature, changed = self._parent, self._parent.for_signature(), {}
        for data in self._read_machines():
            name = data.name_in(signature)
            number = signature.numbers.get(name, 0)
            camera = parent.cameras[number - 1] if number else Camera(name, 0)
            fitter = PhotoFitter(lru_cache(CACHED_PHOTOS)(self._patches_of), self._first_photos)
            is_later = self.job.data.name == AFTER_RESTORE and camera.photos > 0
            refit = MachineRefit(fitter, parent.base_of(number), camera.taught, camera.teaching, data, is_later)
            if not refit.run(bool(self.job.retrain and self.job.retrain.old_rows)):
                continue
            camera = replace(camera, taught=tuple(refit.taught), teaching=refit.teaching)
            if refit.has_no_base and len(parent.base_of(0)) > len(camera.scenes):
                camera = replace(camera, scenes=())
            elif refit.has_new_base and (fit := fitter.fit):
                tallies = Tallies() if "rating" in self._withhold else Tallies(tally_of(fit.scores))
                photos = int(fit.is_learned.sum())
                camera = replace(camera, photos=photos, left_out=0, scenes=refit.base, tallies=tallies, unusual=())
            if number or camera.scenes or camera.teaching.outcomes or camera.teaching.lasting:
                changed[name] = camera
        return [*changed.values()]

    def preflight(self) -> list[str]:
        return []

    def count_rows(self, slot: int) -> int:
        return 1

    def _empty_sums(self) -> dict[str, Array]:
        return {"machines": np.ones(1)}

    def _local_sums(self, slot: int, first: Arrays | None) -> tuple[Mapping[str, Any], list[Camera]]:
        return self._empty_sums(), self._refitted

    def _join(self, first: Arrays, second: Mapping[str, Any], offers: list[Camera]) -> PhotoBaselines:
        return refitted_baselines(self._parent, offers)
