"""The coordinator's handlers for requests to the model registry. A repeated request has no further effect.

A file is uploaded first, and then *pushed* to make it a version, whose `source` it is. It may be a model, a Python
module, or base (pretrained) weights. A pushed model must pass a *check*, in which a child process converts it to ONNX.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError, FogError, Refused
from fog_common.wire.api.models import (
    LATEST,
    ModelDetails,
    ModelList,
    ModelPushed,
    ModelRemoved,
    ModelRow,
    ModelTagged,
    ModelVersion,
    split_reference,
)
from fog_common.wire.api.requests import PushModel, PushModule, PushWeights, ReadModel, ReadPush, TagModel
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.core import Core
from fog_coordinator.registry.model_report import version_report
from fog_coordinator.registry.registry import MissingExport
from fog_coordinator.registry.set_aside import set_aside_warnings
from fog_coordinator.registry.shipped_modules import check_model_name
from fog_coordinator.registry.version_uses import model_uses
from fog_coordinator.state.api_views import view_of
from fog_coordinator.state.effects import CheckModel

MAX_TAGS_PER_VERSION: Final = 16
MAX_PENDING_PUSHES: Final = 8
"""The number of one operator's pushed files that may wait for their check."""


def list_models(core: Core, now: float, name: str) -> ModelList:
    versions = core.models.versions(core.models.resolve(name).name) if name else list(core.models)
    uses = model_uses(core.job_table, core.node_table, core.models)  # by reference, the jobs and versions that need it
    rows = (
        view_of(
            version,
            ModelRow,
            model=version.ref,
            exports=tuple(version.exports),
            uses=uses.get(version.ref, ()),
            set_aside=version.set_aside or UNSET,
        )
        for version in sorted(versions, key=lambda version: (version.name, -version.number))
    )
    return ModelList(now=now, versions=tuple(rows))


def model_details(core: Core, now: float, request: ReadModel) -> ModelDetails:
    """Describe a version. Raise FogError if the request wants an export that is missing and not being made."""
    version = core.models.resolve(request.model)
    if request.wanted is not None:
        export = core.models.export(version, request.wanted)
        if isinstance(export, MissingExport) and not export.pending:
            raise FogError(export.reason)
    return ModelDetails(
        now=now,
        version=replace(version, report=UNSET),
        report=version_report(version),
        uses=model_uses(core.job_table, core.node_table, core.models).get(version.ref, ()),
        pending=core.models.pending_exports(version),
        missing=tuple(sorted({file.digest for file in version.files if not core.files.has(file)})),
    )


def _find_pushed_version(core: Core, request: PushModel | ReadPush) -> ModelPushed | None:
    version = next((stored for stored in core.models.versions(request.model) if stored.source == request.file), None)
    if version is None:
        return None
    notes = version.exports["float32"].notes if "float32" in version.exports else UNSET
    return ModelPushed(model=version.ref, notes=(*set_aside_warnings(version), *(notes or ())) or UNSET)


def push(core: Core, user: str, request: PushModel) -> ModelPushed:
    """Queue an uploaded model for its check. The reply names no version until the check has made one."""
    checks = core.models.checks
    check = CheckModel(request.model, number=0, source=request.file, user=user)  # 0: it has no version number yet
    _check_uploaded(core, check.source)
    check_model_name(core.models, check.name)
    if pushed := _find_pushed_version(core, request):
        return replace(pushed, repeated=True)
    check_name_owner(core, user, check.name)
    if not checks.has(check) and sum(other.user == check.user for other in checks) >= MAX_PENDING_PUSHES:
        raise Refused(f"{MAX_PENDING_PUSHES} files of {check.user} wait for their check; push again when they are done")
    checks.add(check)
    return ModelPushed(model="")


def push_state(core: Core, request: ReadPush) -> ModelPushed:
    """Return the version that a push has made, or an empty name while it is checked. Raise ConfigError if it failed."""
    check = CheckModel(request.model, number=0, source=request.file)
    if pushed := _find_pushed_version(core, request):
        return pushed
    if core.models.checks.has(check):
        return ModelPushed(model="")
    raise ConfigError(
        f"no version of {check.name} was made: "
        f"{core.models.checks.recent_failure(check) or 'push the file again to learn why'}"
    )


def set_tag(core: Core, user: str, request: TagModel) -> ModelTagged:
    """Add or remove a tag. Adding it takes it away from any other version. `latest` is kept as `set_aside`."""
    version = core.models.resolve(request.model)
    tag = request.tag
    if tag == LATEST:
        check_name_owner(core, user, version.name)
        if request.remove:
            raise ConfigError(f"the tag {LATEST} cannot be removed; give it to another version")
        for newer in core.models.versions(version.name):
            if newer.number > version.number:
                core.models.set_aside(newer.name, newer.number, newer.set_aside or f"{user} has chosen {version.ref}")
        core.models.set_aside(version.name, version.number, None)
        return ModelTagged(model=version.ref, tags=version.tags)
    tagged_version = next(
        (other for other in core.models.versions(version.name) if tag in other.tags and other is not version), None
    )
    if tagged_version and request.remove:
        raise ConfigError(f"{tagged_version.ref} has the tag {tag}, not {version.ref}")
    for changed_version in filter(None, (version, tagged_version)):
        check_owner(core, user, changed_version.ref, changed_version.user)
    if not request.remove:
        check_name_owner(core, user, version.name)
    tags = tuple(sorted({*version.tags} - {tag} if request.remove else {*version.tags, tag}))
    if len(tags) > MAX_TAGS_PER_VERSION:
        raise Refused(f"{version.ref} has {MAX_TAGS_PER_VERSION} tags already; remove one first")
    if tagged_version:
        core.models.set_tags(tagged_version, tuple(other for other in tagged_version.tags if other != tag))
    core.models.set_tags(version, tags)
    return ModelTagged(model=version.ref, tags=tags, moved_from=tagged_version.ref if tagged_version else "")


def remove(core: Core, user: str, ref: str) -> ModelRemoved:
    """Delete a version, unless it is in use or tagged."""
    name, number = split_reference(ref)
    if not isinstance(number, int):  # a repeated request would remove a second version
        raise ConfigError(f"give the number of the version to delete, as in {core.models.resolve(ref).ref}")
    if core.models.was_removed(name, number):
        return ModelRemoved(model=ref)
    # A version whose stored record is damaged, or has an unknown format, can still be removed. Its owner is unknown.
    version = None if (name, number) in core.models.unreadable else core.models.resolve(ref)
    check_owner(core, user, ref, version.user if version else "")
    if uses := model_uses(core.job_table, core.node_table, core.models).get(ref):
        raise Refused(f"{ref} is {' and '.join(use.text for use in uses)}; remove it when nothing needs it")
    if version and version.tags:
        raise Refused(
            f"{ref} is tagged {', '.join(version.tags)}; first `fogctl model tag {ref} {version.tags[0]} --remove`"
        )
    core.models.remove(name, number)
    return ModelRemoved(model=ref)


def push_module(core: Core, now: float, user: str, request: PushModule) -> ModelPushed:
    """Register an uploaded, signed Python module as a new version."""
    module = request.module
    name = request.model
    if module.name != name:
        raise ConfigError(f"module: it is signed as {module.name!r}, not as {name!r}")
    _check_uploaded(core, module.file)
    versions = core.models.versions(name)
    # Unfinished jobs that produce a model, and pushed files that await their check, will register under these names.
    upcoming_names = [
        *(entry.job.name for entry in core.job_table.live if entry.method.gives_model),
        *(check.name for check in core.models.checks),
    ]
    if name in upcoming_names or any(version.module is None for version in versions):
        raise ConfigError(
            f"{name!r} is the name of a trained model, and a module needs a name of its own; choose another (--name)"
        )
    if versions and versions[-1].module == replace(module, version=versions[-1].number):
        return ModelPushed(model=versions[-1].ref, repeated=True)
    check_name_owner(core, user, name)
    new_version = ModelVersion(name=name, source=module.file, format="py", user=user, module=module)
    return ModelPushed(model=core.registrar.add(now, new_version).ref)


def push_weights(core: Core, now: float, user: str, request: PushWeights) -> ModelPushed:
    """Register uploaded weights as a base version, from which jobs can start."""
    _check_uploaded(core, request.file)
    check_model_name(core.models, request.model)
    versions = core.models.versions(request.model)
    if existing := next((version for version in versions if version.source == request.file), None):
        return ModelPushed(model=existing.ref, repeated=True)
    check_name_owner(core, user, request.model)
    base = ModelVersion(name=request.model, source=request.file, user=user, is_base=True, provenance=request.provenance)
    return ModelPushed(model=core.registrar.add(now, base).ref)


def _check_uploaded(core: Core, file: StoredFile) -> None:
    if not core.files.has(file):
        raise ConfigError(f"file {file.digest[:12]} has not been uploaded; push it again")


def check_name_owner(core: Core, user: str, name: str) -> None:
    """Raise Refused if the name is another operator's. A watch or a job holds it until its first version is there."""
    watch = core.alarms.watches.running(name)
    trainers = (entry.job.user for entry in core.job_table.live if entry.job.name == name and entry.method.gives_model)
    owner = core.models.owner(name) or (watch.user if watch else next(trainers, ""))
    if owner and not core.operators.may_change(user, owner):
        raise Refused(f"the name {name} belongs to {owner}; choose another (--name), or ask {owner} or an admin")


def check_owner(core: Core, user: str, ref: str, owner: str) -> None:
    """Raise Refused unless the user may change what belongs to `owner`. `ref` names that thing in the error."""
    if not core.operators.may_change(user, owner):
        raise Refused(
            f"{ref} belongs to {owner or 'an unknown operator'}; operator {user!r} may change its own versions only"
        )
