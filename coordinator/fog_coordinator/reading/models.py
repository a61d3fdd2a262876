"""The verbs of the model registry. Pure. A request that comes twice is one."""

from __future__ import annotations

from typing import Final

from fog_common.errors import ConfigError, FogError, Refused
from fog_common.wire.api.models import LATEST, ModelDetails, ModelList, ModelRemoved, ModelRow, ModelTagged, Pushed, split_reference
from fog_common.wire.api.verbs import PushModel, ReadModel, ReadPush, TagModel
from fog_coordinator.core import Core
from fog_coordinator.models.registry import NoExport
from fog_coordinator.models.uses import model_uses
from fog_coordinator.state.effects import CheckModel

MOST_TAGS: Final = 16
"""Of a version."""
MOST_PUSHES: Final = 8
"""Files of one operator that wait for their check."""


def listed(core: Core, now: float, name: str) -> ModelList:
    versions = core.models.versions(core.models.resolve(name).name) if name else list(core.models)
    uses = model_uses(core.book, core.registry)
    rows = (
        ModelRow(
            model=version.ref,
            source=version.source,
            format=version.format,
            created_at=version.created_at,
            job=version.job,
            method=version.method,
            metrics=version.metrics,
            tags=version.tags,
            exports=tuple(version.exports),
            uses=uses.get(version.ref, ()),
        )
        for version in sorted(versions, key=lambda version: (version.name, -version.number))
    )
    return ModelList(now=now, versions=tuple(rows))


def details(core: Core, now: float, question: ReadModel) -> ModelDetails:
    version = core.models.resolve(question.model)
    if question.wanted is not None and isinstance(export := core.models.export(version, question.wanted), NoExport) and not export.pending:
        raise FogError(export.why)
    return ModelDetails(
        now=now,
        version=version,
        uses=model_uses(core.book, core.registry).get(version.ref, ()),
        pending=core.models.pending(version),
        missing=tuple(sorted({file.digest for file in version.files if not core.files.has(file)})),
    )


def _pushed_as(core: Core, check: CheckModel) -> str:
    return next((version.ref for version in core.models.versions(check.name) if version.source == check.source), "")


def push(core: Core, user: str, question: PushModel) -> Pushed:
    checks, check = core.models.checks, CheckModel(question.model, 0, question.file, user=user)
    if not core.files.has(check.source):
        raise ConfigError(f"file {check.source.digest[:12]} has not been uploaded; push it again")
    if ref := _pushed_as(core, check):
        return Pushed(model=ref, repeated=True)
    if not checks.has(check) and sum(other.user == check.user for other in checks) >= MOST_PUSHES:
        raise Refused(f"{MOST_PUSHES} files of {check.user} wait for their check; push again when they are done")
    checks.add(check)
    return Pushed(model="")


def push_state(core: Core, question: ReadPush) -> Pushed:
    check = CheckModel(question.model, 0, question.file)
    if (ref := _pushed_as(core, check)) or core.models.checks.has(check):
        return Pushed(model=ref)
    raise ConfigError(f"no version of {check.name} was made: {core.models.checks.failure(check) or 'push the file again to learn why'}")


def set_tag(core: Core, user: str, question: TagModel) -> ModelTagged:
    version, tag = core.models.resolve(question.model), question.tag
    if tag == LATEST:
        raise ConfigError(f"the tag {LATEST} always means the newest version; choose another")
    holder = next((other for other in core.models.versions(version.name) if tag in other.tags and other is not version), None)
    if holder is not None and question.remove:
        raise ConfigError(f"{holder.ref} has the tag {tag}, not {version.ref}")
    for changed in filter(None, (version, holder)):
        _check_owner(core, user, changed.ref, changed.user)
    tags = tuple(sorted({*version.tags} - {tag} if question.remove else {*version.tags, tag}))
    if len(tags) > MOST_TAGS:
        raise Refused(f"{version.ref} has {MOST_TAGS} tags already; remove one first")
    if holder is not None:
        core.models.set_tags(holder, tuple(other for other in holder.tags if other != tag))
    core.models.set_tags(version, tags)
    return ModelTagged(model=version.ref, tags=tags, moved_from=holder.ref if holder is not None else "")


def remove(core: Core, user: str, ref: str) -> ModelRemoved:
    name, number = split_reference(ref)
    if not isinstance(number, int):  # a repeated request would remove a second version
        raise ConfigError(f"say the number of the version that is to go, as in {core.models.resolve(ref).ref}")
    if core.models.was_removed(name, number):
        return ModelRemoved(model=ref)
    version = None if (name, number) in core.models.unreadable else core.models.resolve(ref)
    _check_owner(core, user, ref, version.user if version is not None else "")
    if uses := model_uses(core.book, core.registry).get(ref):
        raise Refused(f"{ref} is {' and '.join(use.text for use in uses)}; remove it when no job needs it")
    if version is not None and version.tags:
        raise Refused(f"{ref} is tagged {', '.join(version.tags)}; first `fogctl model tag {ref} {version.tags[0]} --remove`")
    core.models.remove(name, number)
    return ModelRemoved(model=ref)


def _check_owner(core: Core, user: str, ref: str, owner: str) -> None:
    if not core.operators.may_change(user, owner):
        raise Refused(f"{ref} belongs to {owner or 'an unknown operator'}; operator {user!r} may change its own versions only")
