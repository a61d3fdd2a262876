"""Pins a newly submitted job to exact versions of the models, weights and code that its job file names.

They are in the coordinator's model registry, where a version's `ref` is `NAME:N`, its `source` is its stored file, and
its *card* describes its model and inputs. Once a job is pinned, a tag that moves or a newer version no longer changes
it.

A job may name a *parent*, the version that it retrains, and a *base*, a set of pretrained weights. Its code may be
*shipped*, that is, stored by the coordinator and sent to the nodes: a module that builds the model, or a project (a
folder of code) with a Learner, or with an aggregation strategy. This module does no I/O.
"""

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
from fog_coordinator.registry.registry import ModelRegistry, module_only_message, weights_only_message
from fog_coordinator.registry.shipped_modules import check_model_name, find_registered_module, resolve_module
from fog_learning.core.method import Method
from fog_learning.core.model_card import card_for_exporter
from fog_learning.job.base_weights import is_registry_reference, pinned_base_files, with_local_weights
from fog_learning.job.export_job import CODE_KEYS
from fog_learning.job.learner import LearnerSection
from fog_learning.job.pretrained import front_of, is_pretrained, may_export_front, pretrained_of
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.models import model_name


def pin_versions(file: JobFile, method: Method, models: ModelRegistry) -> tuple[JobFile, tuple[StoredFile, ...]]:
    """Resolve all of the job's references to the registry. `method` is what the job runs, such as fedavg or an export.

    Returns:
        The job file with exact versions, and the files that its workers need in order to start.

    Raises:
        ConfigError: A model or version is unknown, or does not suit the job.
    """
    file = _pin_parent(file, models)
    if method.serves and (requested := registered_model(file)) is not None:
        file = replace(file, model={**file.model, "registry": models.choose_for_serving(requested.registry).ref})
    parent_files = [file.retrain.source] if file.retrain and file.retrain.source else []
    module = _shipped_module(file, method, models)
    file, version_files = _pin_version(file, method, models)
    # The section `models` gives named groups of nodes a model of their own.
    group_modules = {name: _module_of_section(group.model, models) for name, group in (file.models or {}).items()}
    groups = file.models and {
        name: replace(group, model=_with_module(group.model, group_modules[name]))
        for name, group in file.models.items()
    }
    module_files = dict.fromkeys(shipped.file for shipped in (module, *group_modules.values()) if shipped is not None)
    model = _pin_base(_with_module(_without_unsuitable_front(file), module), models)
    file = _pin_learner(replace(file, model=model, models=groups), method, models)
    if file.strategy is not UNSET:  # only the root role, which aggregates the updates, needs the strategy's code
        file = replace(file, strategy=replace(file.strategy, roles=(method.root,) if file.strategy.shipped else ()))
    project_files = (stored for project in job_projects(job_spec(file)).values() for stored in project.files)
    base_files = pinned_base_files(file.model).values()
    return file, tuple(dict.fromkeys((*version_files, *parent_files, *module_files, *base_files, *project_files)))


def _pin_parent(file: JobFile, models: ModelRegistry) -> JobFile:
    if not file.retrain:
        return file
    version = _resolve_weights("retrain.model", file.retrain.model, models)
    if (card := version.card) is None or card.inputs is None:
        raise ConfigError(
            f"retrain.model: {version.ref} does not describe its inputs; only the result of a job can be retrained"
        )
    parent_model, job_model = (
        "a Learner" if source.learner else model_name(source.model).partition(":")[0] for source in (card, file)
    )
    if parent_model != job_model:
        raise ConfigError(
            f"model: {version.ref} is {parent_model}, and this job trains {job_model}; "
            "copy the section from the job that has made it"
        )
    outputs = {"classes": card.outputs} if card.outputs and not file.finds_anomalies else {}
    first_weights = {} if file.fits_from_sums else {"weights": version.ref}  # a model from sums is fitted afresh
    model = file.model if file.learner else {**outputs, **file.model, **first_weights}
    image, learned = (
        each.get("base", {}).get("image") if is_pretrained(each) else None for each in (model, card.model)
    )
    if image and learned and [*image["size"]] == [*learned["size"]]:
        model = model | {"base": model["base"] | {"image": learned}}  # it sees photos as its parent has learned them
    return replace(file, model=model, retrain=replace(file.retrain, model=version.ref, source=version.source))


def inherited_inputs(file: JobFile, models: ModelRegistry) -> Inputs | None:
    """Return the inputs of the version that a pinned job retrains, whose weights fit no other scale or vocabulary.

    The digest of that version's frozen weights (`frozen`) is not inherited.
    """
    card = models.resolve(file.retrain.model).card if file.retrain and not file.learner else None
    return None if card is None or card.inputs is None else replace(card.inputs, frozen=UNSET)


def inherited_base(file: JobFile, models: ModelRegistry) -> str:
    """Return the digest of the frozen base on which a Learner's parent was trained; '' if there is none."""
    card = models.resolve(file.retrain.model).card if file.retrain and file.learner else None
    return "" if card is None else card.base_digest or ""


def _without_unsuitable_front(file: JobFile) -> dict[str, Any]:
    """Return the job's `model` section. If that was copied from another job, it may pin a front that is not this one's."""
    if front_of(file.model) is None:
        return file.model
    base = file.model["base"]
    if may_export_front(file.method, file.model) and base["front"]["cut"] == file.method.get("cut", 1):
        return file.model
    return file.model | {"base": {key: value for key, value in base.items() if key != "front"}}


def _pin_base(model: dict[str, Any], models: ModelRegistry) -> dict[str, Any]:
    """Return the `model` section with `weights` as an exact version, and that version's file as `weights_file`."""
    for section in filter(None, (pretrained_of(model), front_of(model)) if is_pretrained(model) else ()):
        # The model `pretrained` arrives with its base already pinned, in `model.base`, so that is only checked.
        pinned_file = section.pinned.file
        if section.in_registry and _resolve_weights("model.source", section.source, models).source != pinned_file:
            raise ConfigError(f"model.base is not that of {section.source}; submit the job file again")
    other_keys = {key: value for key, value in model.items() if key != "weights_file"}
    if not is_registry_reference(model.get("weights") or ""):
        return other_keys
    version = _resolve_weights("model.weights", model["weights"], models)
    return {**other_keys, "weights": version.ref, "weights_file": msgspec.to_builtins(version.source)}


def _pin_learner(file: JobFile, method: Method, models: ModelRegistry) -> JobFile:
    if (learner := file.learner) is UNSET:
        return file
    versions = {
        name: _resolve_weights("learner.weights", name, models)
        for name in learner.weight_references
        if is_registry_reference(name)
    }
    weights = tuple(versions[name].ref if name in versions else name for name in learner.weight_references)
    files = {version.ref: version.source for version in versions.values()}
    roles = tuple(method.learner_roles(file)) if files or learner.shipped else ()
    return replace(file, learner=replace(learner, weights=weights, weight_files=files, roles=roles))


def _resolve_weights(key: str, reference: str, models: ModelRegistry) -> ModelVersion:
    try:
        version = models.resolve(reference)
    except ConfigError as error:
        raise ConfigError(f"{key}: {error}") from None
    if version.format != "safetensors":
        raise ConfigError(
            f"{key}: {version.ref} is a .{version.format} file; `fogctl model push FILE.safetensors` adds weights"
        )
    return version


def _with_module(model: dict[str, Any], module: ShippedModule | None) -> dict[str, Any]:
    other_keys = {key: value for key, value in model.items() if key != "module"}
    return other_keys if module is None else {**other_keys, "module": msgspec.to_builtins(module)}


def _shipped_module(file: JobFile, method: Method, models: ModelRegistry) -> ShippedModule | None:
    """Return the shipped module that the job runs, if any. A serving job runs an ONNX export, and so needs none."""
    if (requested := registered_model(file)) is not None:
        version = models.resolve(requested.registry)
        if version.module is not None:
            raise ConfigError(module_only_message(version))
        if version.is_base:
            raise ConfigError(weights_only_message(version))
        trained_module = None if method.serves else version.trained_module
        return None if trained_module is None else find_registered_module(models, trained_module)
    if method.gives_model:  # the result will enter the registry under the job's name
        check_model_name(models, file.name)
    return _module_of_section(file.model, models)


def _module_of_section(model: dict[str, Any], models: ModelRegistry) -> ShippedModule | None:
    if (pinned := pinned_module(model)) is not None:  # from the spec of an earlier job
        return find_registered_module(models, pinned)
    return resolve_module(models, model["module"]) if "module" in model else None


def _pin_version(file: JobFile, method: Method, models: ModelRegistry) -> tuple[JobFile, tuple[StoredFile, ...]]:
    """Pin the job that serves or exports the version in `model.registry`. Return it with the files that it needs."""
    if (requested := registered_model(file)) is None:
        return file, ()
    version = models.resolve(requested.registry)
    model = {**_without_pinned_keys(file.model), "registry": version.ref}
    # `model.learner` names other code with which to export. Only an ONNX export job (`gives_exports`) may have it.
    if requested.learner is not None and not (
        method.gives_exports and version.card is not None and version.card.learner
    ):
        raise ConfigError("model.learner: only the export of a Learner's result takes other code; remove the key")
    if method.serves:
        return replace(file, model=model), ()
    if version.card is None:
        raise ConfigError(
            f"model.registry: method {method.name} needs the result of a job, and {version.ref} is not one"
        )
    names = file.nodes.select.names
    card = replace(version.card, learner=_exporting_learner(version, requested.learner))
    pinned_keys = {"source": version.source, "card": card_for_exporter(card, names[0] if len(names) == 1 else "")}
    return replace(file, model=model | msgspec.json.decode(msgspec.json.encode(pinned_keys))), (version.source,)


def _exporting_learner(version: ModelVersion, override: dict[str, Any] | None) -> dict[str, Any] | UnsetType:
    """Return the `learner` section with which a version is exported.

    The code in `override` replaces that in the job's copy of the card. Each node decides whether it may run, as for any
    project. The base weights remain those of the version.
    """
    section = version.exporting_learner
    if override is None or section is UNSET:
        return section
    config.convert(override, LearnerSection, key="model.learner")
    non_code_keys = {key: value for key, value in section.items() if key not in CODE_KEYS}
    return non_code_keys | {key: value for key, value in override.items() if key in CODE_KEYS}


def unpinned_spec(spec: dict[str, Any]) -> dict[str, Any]:
    """Strip what `pin_versions` changes from a spec, a job file as plain values.

    This lets a job be compared with its pinned form.
    """
    spec = with_local_weights(spec)
    if retrain := spec.get("retrain"):
        spec["retrain"] = {**retrain, "model": retrain["model"].partition(":")[0], "source": None}
        spec["model"] = {key: value for key, value in spec["model"].items() if key not in ("weights", "classes")}
    if learner := spec.get("learner"):
        names = learner.get("weights", [])
        spec["learner"] = {
            **learner,
            "weights": [names] if isinstance(names, str) else list(names),
            "weight_files": {},
            "roles": (),
        }
    if strategy := spec.get("strategy"):
        spec["strategy"] = {**strategy, "roles": ()}
    if spec.get("models"):
        spec = {**spec, "models": {name: unpinned_spec(group) for name, group in spec["models"].items()}}
    model = {key: value for key, value in _without_pinned_keys(spec["model"]).items() if key != "module"}
    if "module" in spec["model"] and "registry" not in model:
        return {**spec, "model": {**model, "module": model_name(spec["model"]).partition(":")[0]}}
    if "registry" in model:
        return {**spec, "model": {**model, "registry": model["registry"].partition(":")[0]}}
    return spec


def _without_pinned_keys(model: dict[str, Any]) -> dict[str, Any]:
    """Drop the keys that only the coordinator sets, and `learner`, which it moves into the card."""
    return {key: value for key, value in model.items() if key not in ("source", "card", "learner")}
