"""The model and the base weights of a new job, looked up in the registry: a tag that moves, or a newer version, changes no job. Pure."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.files.modules import ShippedModule, pinned_module
from fog_common.wire.files.projects import job_projects
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.registry.registry import ModelRegistry, only_code, only_weights
from fog_coordinator.registry.shipped_modules import check_model_name, held_module, named_module
from fog_learning.core.method import Method
from fog_learning.core.model_card import card_for
from fog_learning.job.base_weights import in_registry, pinned_base, with_local_weights
from fog_learning.job.export_job import CODE_KEYS
from fog_learning.job.learner import LearnerSection
from fog_learning.job.pretrained import is_pretrained, pretrained_of
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.models import model_name


def pin(file: JobFile, method: Method, models: ModelRegistry) -> tuple[JobFile, tuple[StoredFile, ...]]:
    """(the job with the number of its model's version, the files that its workers need to start). ConfigError for an unknown model or version."""
    file = _pin_parent(file, models)
    parent = [file.retrain.source] if file.retrain and file.retrain.source else []
    module = _module(file, method, models)
    file, files = _pin_version(file, method, models)
    others = {name: _named(group.model, models) for name, group in (file.models or {}).items()}
    groups = file.models and {name: replace(group, model=_with(group.model, others[name])) for name, group in file.models.items()}
    code = dict.fromkeys(each.file for each in (module, *others.values()) if each is not None)
    file = _pin_learner(replace(file, model=_pin_base(_with(file.model, module), models), models=groups), method, models)
    if file.strategy is not UNSET:
        file = replace(file, strategy=replace(file.strategy, roles=(method.root,) if file.strategy.shipped else ()))
    projects = (stored for each in job_projects(job_spec(file)).values() for stored in each.files)
    return file, tuple(dict.fromkeys((*files, *parent, *code, *pinned_base(file.model).values(), *projects)))


def _pin_parent(file: JobFile, models: ModelRegistry) -> JobFile:
    if not file.retrain:
        return file
    version = _weights("retrain.model", file.retrain.model, models)
    if (card := version.card) is None or card.inputs is None:
        raise ConfigError(f"retrain.model: {version.ref} does not describe its inputs; only the result of a job can be retrained")
    was, now = ("a Learner" if each.learner else model_name(each.model).partition(":")[0] for each in (card, file))
    if was != now:
        raise ConfigError(f"model: {version.ref} is {was}, and this job trains {now}; copy the section from the job that has made it")
    outputs = {"classes": card.outputs} if card.outputs else {}
    model = file.model if file.learner else {**outputs, **file.model, "weights": version.ref}
    return replace(file, model=model, retrain=replace(file.retrain, model=version.ref, source=version.source))


def inherited_inputs(file: JobFile, models: ModelRegistry) -> Inputs | None:
    """Those of the version that a pinned job retrains. Its weights fit no other scale or vocabulary."""
    card = models.resolve(file.retrain.model).card if file.retrain and not file.learner else None
    return None if card is None or card.inputs is None else replace(card.inputs, frozen=UNSET)


def inherited_base(file: JobFile, models: ModelRegistry) -> str:
    """Return the digest of the frozen base on which a Learner's parent was trained; '' if there is none."""
    card = models.resolve(file.retrain.model).card if file.retrain and file.learner else None
    return "" if card is None else card.base_digest or ""


def _pin_base(model: dict[str, Any], models: ModelRegistry) -> dict[str, Any]:
    if is_pretrained(model) and (section := pretrained_of(model)) is not None:
        file = section.pinned.file
        if section.in_registry and _weights("model.source", section.source, models).source != file:
            raise ConfigError(f"model.base is not that of {section.source}; submit the job file again")
    rest = {key: value for key, value in model.items() if key != "weights_file"}
    if not in_registry(model.get("weights") or ""):
        return rest
    version = _weights("model.weights", model["weights"], models)
    return {**rest, "weights": version.ref, "weights_file": msgspec.to_builtins(version.source)}


def _pin_learner(file: JobFile, method: Method, models: ModelRegistry) -> JobFile:
    if (learner := file.learner) is UNSET:
        return file
    versions = {name: _weights("learner.weights", name, models) for name in learner.weight_references if in_registry(name)}
    weights = tuple(versions[name].ref if name in versions else name for name in learner.weight_references)
    files = {version.ref: version.source for version in versions.values()}
    roles = tuple(method.learner_roles(file)) if files or learner.shipped else ()
    return replace(file, learner=replace(learner, weights=weights, weight_files=files, roles=roles))


def _weights(key: str, reference: str, models: ModelRegistry) -> ModelVersion:
    try:
        version = models.resolve(reference)
    except ConfigError as error:
        raise ConfigError(f"{key}: {error}") from None
    if version.format != "safetensors":
        raise ConfigError(f"{key}: {version.ref} is a .{version.format} file; `fogctl model push FILE.safetensors` adds weights")
    return version


def _with(model: dict[str, Any], module: ShippedModule | None) -> dict[str, Any]:
    rest = {key: value for key, value in model.items() if key != "module"}
    return rest if module is None else {**rest, "module": msgspec.to_builtins(module)}


def _module(file: JobFile, method: Method, models: ModelRegistry) -> ShippedModule | None:
    """The shipped code that the job runs. A job that serves runs none, since it has an export."""
    if (wanted := registered_model(file)) is not None:
        version = models.resolve(wanted.registry)
        if version.module is not None:
            raise ConfigError(only_code(version))
        if version.is_base:
            raise ConfigError(only_weights(version))
        trained = None if method.serves else version.trained_module
        return None if trained is None else held_module(models, trained)
    if method.gives_model:
        check_model_name(models, file.name)
    return _named(file.model, models)


def _named(model: dict[str, Any], models: ModelRegistry) -> ShippedModule | None:
    if (copied := pinned_module(model)) is not None:  # from the spec of an earlier job
        return held_module(models, copied)
    return named_module(models, model["module"]) if "module" in model else None


def _pin_version(file: JobFile, method: Method, models: ModelRegistry) -> tuple[JobFile, tuple[StoredFile, ...]]:
    if (wanted := registered_model(file)) is None:
        return file, ()
    version = models.resolve(wanted.registry)
    model = {**_as_written(file.model), "registry": version.ref}
    if wanted.learner is not None and not (method.gives_exports and version.card is not None and version.card.learner):
        raise ConfigError("model.learner: only the export of a Learner's result takes other code; remove the key")
    if method.serves:
        return replace(file, model=model), ()
    if version.card is None:
        raise ConfigError(f"model.registry: method {method.name} needs the result of a job, and {version.ref} is not one")
    named = file.nodes.select.names
    card = replace(version.card, learner=_exporting_learner(version, wanted.learner))
    described = {"source": version.source, "card": card_for(card, named[0] if len(named) == 1 else "")}
    return replace(file, model=model | msgspec.json.decode(msgspec.json.encode(described))), (version.source,)


def _exporting_learner(version: ModelVersion, mended: dict[str, Any] | None) -> dict[str, Any] | UnsetType:
    """Other code replaces that of the card in the job, where nodes judge it like any project. The base weights stay those of the version."""
    section = version.exporting_learner
    if mended is None or section is UNSET:
        return section
    config.convert(mended, LearnerSection, key="model.learner")
    kept = {key: value for key, value in section.items() if key not in CODE_KEYS}
    return kept | {key: value for key, value in mended.items() if key in CODE_KEYS}


def unpinned(spec: dict[str, Any]) -> dict[str, Any]:
    """What a job file and the same job after `pin` have in common."""
    spec = with_local_weights(spec)
    if retrain := spec.get("retrain"):
        spec["retrain"] = {**retrain, "model": retrain["model"].partition(":")[0], "source": None}
        spec["model"] = {key: value for key, value in spec["model"].items() if key not in ("weights", "classes")}
    if learner := spec.get("learner"):
        named = learner.get("weights", [])
        spec["learner"] = {**learner, "weights": [named] if isinstance(named, str) else list(named), "weight_files": {}, "roles": ()}
    if strategy := spec.get("strategy"):
        spec["strategy"] = {**strategy, "roles": ()}
    if spec.get("models"):
        spec = {**spec, "models": {name: unpinned(group) for name, group in spec["models"].items()}}
    model = {key: value for key, value in _as_written(spec["model"]).items() if key != "module"}
    if "module" in spec["model"] and "registry" not in model:
        return {**spec, "model": {**model, "module": model_name(spec["model"]).partition(":")[0]}}
    return {**spec, "model": {**model, "registry": model["registry"].partition(":")[0]}} if "registry" in model else spec


def _as_written(model: dict[str, Any]) -> dict[str, Any]:
    """Without the keys that only the coordinator sets, and `learner`, which it moves into the card."""
    return {key: value for key, value in model.items() if key not in ("source", "card", "learner")}
