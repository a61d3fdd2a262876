"""The model registry: versions by name and number, their tags and their exports. Pure."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.api.models import LATEST, ModelVersion, split_reference
from fog_common.wire.serving import Export, Precision
from fog_coordinator.state.effects import EffectQueue, Row, Tables


class NoExport(Struct, frozen=True):
    """Why a version lacks an export, and what to do, for a person."""

    why: str
    pending: bool = False
    """It is being written or checked; jobs are looked at again when that ends."""


class ModelRegistry:
    def __init__(self, tables: Tables, out: EffectQueue) -> None:
        self._out = out
        self._versions: dict[str, dict[int, ModelVersion]] = {}
        for _, body in tables.get("versions", []):
            version = msgspec.json.decode(body, type=ModelVersion)
            self._versions.setdefault(version.name, {})[version.number] = version

    def __iter__(self) -> Iterator[ModelVersion]:
        return (version for versions in self._versions.values() for version in versions.values())

    def get(self, name: str, number: int) -> ModelVersion | None:
        return self._versions.get(name, {}).get(number)

    def resolve(self, reference: str) -> ModelVersion:
        """The version that `NAME[:N|:TAG]` names now. ConfigError, which says what there is."""
        name, which = split_reference(reference)
        versions = self._versions.get(name)
        if not versions:
            none = "the registry is empty; a finished job or `fogctl model push` adds a version"
            raise ConfigError(f"model {name!r}: {config.suggest(name, sorted(self._versions), 'model') if self._versions else none}")
        for version in reversed(versions.values()):
            if which in (LATEST, version.number, *version.tags):
                return version
        there = ", ".join(str(each) for version in versions.values() for each in (version.number, *version.tags))
        raise ConfigError(f"model {name!r} has no {'version' if isinstance(which, int) else 'tag'} {which}; it has {there}")

    def export(self, version: ModelVersion, precision: Precision, start: bool = True) -> Export | NoExport:
        """The version's export, or why there is none. start: float32 is written if nobody has wanted it before."""
        if precision in version.exports:
            return version.exports[precision]
        return NoExport(f"{version.ref} has no {precision} export; `fogctl model export {version.ref}` makes it")

    def add(self, version: ModelVersion) -> ModelVersion:
        """The version with the next number of its name."""
        versions = self._versions.setdefault(version.name, {})
        version = replace(version, number=max(versions, default=0) + 1)
        versions[version.number] = version
        self._out.write(Row("versions", (version.name, version.number), msgspec.json.encode(version)))
        return version
