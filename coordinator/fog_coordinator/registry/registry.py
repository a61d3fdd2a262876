"""The coordinator's model registry: versions by name and number, with their tags and exports. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.compat.formats import FormatError
from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import LATEST, ModelVersion, split_reference
from fog_common.wire.api.version_choice import VersionChoice, choose_newest_usable
from fog_common.wire.serving.deployment import Export, Precision
from fog_coordinator.registry.export_queue import CheckQueue
from fog_coordinator.registry.version_records import VersionRecord, load_records, record_row
from fog_coordinator.state.effects import CheckModel, EffectQueue, StoredRows
from fog_coordinator.state.problem_texts import unknown_name_error
from fog_learning.job.export_job import check_precision
from fog_learning.job.pretrained import is_pretrained
from fog_learning.models import MODELS, needs_torch_to_export

MAX_TOMBSTONES: Final = 100
"""The number of removed versions remembered per name, so that an older journal does not bring them back."""


class MissingExport(Struct, frozen=True):
    """Tells the user why a version lacks an export, and what to do about it."""

    reason: str
    pending: bool = False
    """Whether the export is being written or checked. Waiting jobs are reconsidered when that ends."""


def module_only_message(version: ModelVersion) -> str:
    return (
        f"{version.ref} is a module without weights; train it first, by a job with `model: {{module: {version.ref}}}`"
    )


def weights_only_message(version: ModelVersion) -> str:
    return (
        f"{version.ref} is base weights without a model; a job uses them with `weights: "
        f"{version.ref}` in its section `model` or `learner`"
    )


def needs_torch(version: ModelVersion) -> bool:
    """Whether exporting the version needs torch or the user's code, so that a node may have to do it."""
    return version.card is not None and (needs_torch_to_export(version.card.model) or version.card.learner is not UNSET)


def export_check_for(version: ModelVersion, claimed_export: Export | None = None) -> CheckModel:
    """Return the task that converts the version's file to ONNX, or verifies `claimed_export`, which a node has made."""
    return CheckModel(version.name, version.number, version.source, version.card, claimed_export)


class ModelRegistry:
    """All versions of all models. Each change is written to the journal."""

    def __init__(self, tables: StoredRows, effects: EffectQueue) -> None:
        self._effects = effects
        self.checks = CheckQueue(tables, effects)
        self._records: dict[str, dict[int, VersionRecord]] = {}
        self.unreadable: dict[tuple[str, int], FormatError | None] = {}
        """The unreadable records by (name, number), which are left untouched in the journal.

        The value is the error if the record has an unknown format, and None if it is damaged.
        """
        for name, number, record, copies_differ in load_records(tables):
            records = self._records.setdefault(name, {})
            if isinstance(record, VersionRecord):
                records[number] = record
                if copies_differ:  # the journal's row and its backup on disk disagree
                    effects.write(record_row(name, number, record))
            else:
                records[number] = VersionRecord(revision=0, version=None)  # keeps the number from being reused
                self.unreadable[name, number] = record

    def __iter__(self) -> Iterator[ModelVersion]:
        return (version for name in self._records for version in self.versions(name))

    def versions(self, name: str) -> list[ModelVersion]:
        """Return the versions of a model, oldest first."""
        return [record.version for record in self._records.get(name, {}).values() if record.version is not None]

    def get(self, name: str, number: int) -> ModelVersion | None:
        record = self._records.get(name, {}).get(number)
        return record.version if record else None

    def current(self, name: str) -> ModelVersion | None:
        """Return the newest version that is not set aside."""
        return next((version for version in reversed(self.versions(name)) if not version.set_aside), None)

    def owner(self, name: str) -> str:
        """Return the operator who has first used the name, or '' if none is known."""
        versions = self.versions(name)
        return next(filter(None, [*(each.name_owner for each in versions), *(each.user for each in versions)]), "")

    def was_removed(self, name: str, number: int) -> bool:
        return (
            number <= self._last_number(name)
            and self.get(name, number) is None
            and (name, number) not in self.unreadable
        )

    def resolve(self, reference: str) -> ModelVersion:
        """Return the version that `NAME[:N|:TAG]` names now, or raise a ConfigError that lists what exists."""
        name, selector = split_reference(reference)
        versions = self.versions(name)
        is_unknown_tag = (
            isinstance(selector, str)
            and selector != LATEST
            and not any(selector in version.tags for version in versions)
        )
        # If the reference may mean a version whose record is unreadable, say so rather than pick another version.
        for model, number in sorted(self.unreadable):
            if model != name:
                continue
            may_be_latest = selector == LATEST and all(version.number < number for version in versions)
            if selector == number or is_unknown_tag or may_be_latest:
                raise ConfigError(self._unreadable_reason(name, number))
        if not versions and name in MODELS:
            raise ConfigError(
                f"{name} is an architecture (`fogctl architectures show {name}`); "
                "trained models have their job's name (`fogctl model list`)"
            )
        if not versions:
            empty_message = "the registry is empty; a finished job or `fogctl model push` adds a version"
            raise unknown_name_error("model", name, {version.name for version in self}, empty_message)
        if selector == LATEST and (current := self.current(name)):
            return current
        for version in reversed(versions):
            if selector in (LATEST, version.number, *version.tags):
                return version
        available = ", ".join(str(label) for version in versions for label in (version.number, *version.tags))
        raise ConfigError(
            f"model {name!r} has no {'version' if isinstance(selector, int) else 'tag'} {selector}; it has {available}"
        )

    def choose_for_serving(self, reference: str, in_use: Collection[int] = ()) -> VersionChoice:
        """Resolve a reference as `resolve` does, but say what a name alone skips, and refuse if all is set aside."""
        version = self.resolve(reference)
        if split_reference(reference)[1] != LATEST:
            return VersionChoice(version.ref)
        reasons = {other.number: other.set_aside or "" for other in self.versions(version.name)}
        return choose_newest_usable(version.name, reasons, in_use)

    def export(self, version: ModelVersion, precision: Precision, start: bool = True) -> Export | MissingExport:
        """Return the version's export, or why there is none.

        With `start`, a missing float32 export is queued, and so is one attempt to cut an outdated export again.
        """
        export = version.exports.get(precision)
        recheck = export and CheckModel(version.name, version.number, export.whole, claimed_export=export)
        if export and recheck and (not export.is_outdated or self.checks.recent_failure(recheck)):
            return export
        pending = MissingExport(f"the coordinator is preparing the {precision} export of {version.ref}", pending=True)
        if precision in self.pending_exports(version):
            return pending
        if recheck:
            if start:
                self.checks.add(recheck)
            return pending
        if version.module is not None:
            return MissingExport(module_only_message(version))
        if version.is_base:
            return MissingExport(weights_only_message(version))
        if version.format == "onnx":
            return MissingExport(f"{version.ref} was pushed as ONNX and runs as it is; leave out the precision")
        if version.card is not None:
            try:
                check_precision(version.card, precision)
            except ConfigError as error:
                return MissingExport(f"{version.ref} has no {precision} export: {error}")
        if precision != "float32" or (
            needs_torch(version) and not (version.card and is_pretrained(version.card.model))
        ):
            failed = f" (the last one was refused: {version.failed[precision]})" if precision in version.failed else ""
            return MissingExport(
                f"{version.ref} has no {precision} export{failed}; "
                f"`fogctl model export {version.ref} --precision {precision}` makes it on a node"
            )
        if reason := self.checks.recent_failure(export_check_for(version)):
            return MissingExport(f"{version.ref} cannot be exported: {reason}")
        if start:
            self.checks.add(export_check_for(version))
        return pending

    def pending_exports(self, version: ModelVersion) -> tuple[Precision, ...]:
        """Return the precisions of the version's exports that are being written or checked."""
        return tuple(
            check.precision for check in self.checks if (check.name, check.number) == (version.name, version.number)
        )

    def problems(self) -> list[str]:
        """Return a message for the user about each unreadable record."""
        return [
            f"{self._unreadable_reason(*key)}; until then no stored file is deleted" for key in sorted(self.unreadable)
        ]

    # -- changes -----------------------------------------------------------------------------

    def add(self, version: ModelVersion, after: int = 0) -> ModelVersion:
        """Store the version under the next number of its name, and return it. The number is greater than `after`."""
        version = replace(version, number=max(self._last_number(version.name), after) + 1)
        if version.module is not None:
            version = replace(version, module=replace(version.module, version=version.number))
        self._write_record(version.name, version.number, version)
        return version

    def complete(self, version: ModelVersion) -> None:
        """Replace a version with one that has more details derived from the stored ones. This writes no row."""
        records = self._records[version.name]
        records[version.number] = replace(records[version.number], version=version)

    def set_tags(self, version: ModelVersion, tags: tuple[str, ...]) -> None:
        self._write_record(version.name, version.number, replace(version, tags=tags))

    def rename_job(self, name: str, number: int, job: str, new_id: str) -> None:
        """Record the new id of the job that has made this version."""
        if (version := self.get(name, number)) and version.job == job:
            self._write_record(name, number, replace(version, job=new_id))

    def set_aside(self, name: str, number: int, reason: str | None) -> None:
        """Record why a name alone skips the version, or with None that it no longer does. It may have been removed."""
        version = self.get(name, number)
        if version and (version.set_aside or None) != reason:
            self._write_record(name, number, replace(version, set_aside=reason or ""))

    def set_export(
        self, version: ModelVersion, precision: Precision, outcome: Export | str, card: ModelCard | None = None
    ) -> None:
        """Record a checked export or, if `outcome` is a string, why the attempt failed.

        A failure keeps any earlier export. `card` is the description of the model with which the export was made. If
        its `learner` section, which names the user's code, differs from the version's, that section is stored in
        `exported_with`.
        """
        if isinstance(outcome, str):
            version = replace(version, failed={**version.failed, precision: outcome})
        else:
            failed = {other: reason for other, reason in version.failed.items() if other != precision}
            learner_overrides = {
                other: section for other, section in (version.exported_with or {}).items() if other != precision
            }
            if card and card.learner and version.card and card.learner != version.card.learner:
                learner_overrides[precision] = card.learner
            version = replace(
                version,
                exports={**version.exports, precision: outcome},
                failed=failed,
                exported_with=learner_overrides or UNSET,
            )
        self._write_record(version.name, version.number, version)

    def remove(self, name: str, number: int) -> None:
        """Remove a version. Its files are deleted once nothing else refers to them.

        Raises:
            FormatError: Its record has an unknown format version.
        """
        if self.unreadable.get((name, number)) is not None:
            raise FormatError(self._unreadable_reason(name, number))
        tombstones = [other for other in self._records[name] if self.was_removed(name, other)]
        for old in tombstones[:-MAX_TOMBSTONES]:
            del self._records[name][old]
            self._effects.write(record_row(name, old, None))
        self.unreadable.pop((name, number), None)
        self._write_record(name, number, None)

    def _last_number(self, name: str) -> int:
        return next(reversed(self._records.get(name, {})), 0)

    def _write_record(self, name: str, number: int, version: ModelVersion | None) -> None:
        records = self._records.setdefault(name, {})
        # The revision tells whether the journal's row or its backup on disk is newer.
        revision = records[number].revision + 1 if number in records else 1
        records[number] = VersionRecord(revision, version)
        self._effects.write(record_row(name, number, records[number]))

    def _unreadable_reason(self, name: str, number: int) -> str:
        if (error := self.unreadable[name, number]) is not None:
            return str(error)
        return (
            f"the record of model {name}:{number} cannot be read: "
            f"restore files/versions/{name}.{number}.json, or `fogctl model rm {name}:{number}`"
        )
