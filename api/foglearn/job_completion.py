"""Completes a job with what the nodes know, before it is submitted, planned or simulated.

A job file may leave out `model.input_shape`, `model.classes`, `data.local` and `evaluation.where`. The client fills them
in, so the coordinator and the agents always get a full job. What the file states is never changed: `stated_spec` leaves
the last two keys out of a spec unless the file has them.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import prod
from typing import Any, Final

from fog_common.errors import ConfigError, FogError
from fog_common.ids import TIERS
from fog_common.wire.api.fleet import NodeSummary
from fog_common.wire.api.requests import ListNodes
from fog_common.wire.api.states import ONLINE
from fog_common.wire.data.data_stats import ExampleOutline
from fog_common.wire.text import format_list, printable
from fog_learning.core.registry import method_of
from fog_learning.data.known import known_shape
from fog_learning.data.merged_classes import merged_class_names
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import job_from, missing_shape_keys, nodes_can_complete
from fog_learning.validation.startable import check_startable
from foglearn.client import Client
from foglearn.data_stats import READ_TIMEOUT_S
from foglearn.datasets import by_reason, missing_dataset_message
from foglearn.long_work import Log
from foglearn.outlines import Outlines, collect_outlines, outline_request

Changes = dict[str, Any]
"""Values by dotted key, such as `model.classes`."""
DEFAULT_PHOTO_SIZE: Final = (224, 224)
"""The size for photos that differ between nodes, or are too large. One node chooses the same if its photos differ."""
MAX_PHOTO_PIXELS: Final = 1_000_000
SHORT_READ_TIMEOUT_S: Final = 20.0
"""How long the nodes get to read their data for a job that can also run without their answers."""
_OPEN_KEYS: Final = ("data.local", "evaluation.where", "model.input_shape", "model.classes")


class JobCompleter:
    """Completes jobs for one fleet. It asks the nodes each question once, so the jobs of a sweep can share it.

    Args:
        log: Receives a line on what was filled in, and one on nodes that are left out or have not answered.
        asks_nodes: Whether the nodes may be made to read their data. If not, only their announcements are used.
    """

    def __init__(self, client: Client, log: Log = lambda text: None, asks_nodes: bool = True) -> None:
        self._client = client
        self._log = log
        self._asks_nodes = asks_nodes
        self._nodes: list[NodeSummary] | None = None
        self._outlines: dict[str, Outlines] = {}
        self._logged: set[str] = set()

    def complete(self, spec: dict[str, Any]) -> dict[str, Any]:
        """Return a validated job with the keys that it leaves to the nodes.

        Raises:
            ConfigError: The job cannot run without a key that the nodes do not give. The message names both.
        """
        if "learner" in spec or "registry" in spec.get("model", {}):
            return spec
        job = job_from(spec)
        is_open = "local" not in spec.get("data", {}) or "where" not in spec.get("evaluation", {})
        if not nodes_can_complete(job) or not (is_open or missing_shape_keys(job)):
            return spec
        if self._nodes is None:
            self._nodes = [node for node in self._client.ask(ListNodes()).nodes if not node.revoked]
        data_nodes = self._data_nodes(job, self._nodes)
        if not data_nodes:
            return job_spec(job)
        if job.privacy.per_row_dp and "local" not in spec.get("data", {}) and known_shape(job.data.name) is None:
            raise ConfigError(
                "data.local: privacy.dp protects the rows only with `data.local: true`; set that, "
                f"or set it to false to divide equal copies of {job.data.name} for an experiment"
            )
        roots = _possible_roots(job, self._nodes, data_nodes)
        try:
            changes, class_names = self._find_changes(spec, job, roots, data_nodes)
            completed = _with_changes(spec, changes)
            if changes:
                check_startable(completed)
        except ConfigError as error:
            if not _runs_as_written(job, roots):
                raise
            self._log_once(
                f"warning: each node uses only a part of its {job.data.name}, although their copies differ, "
                f"because `data.local: true` would fail: {error}"
            )
            return job_spec(job)
        if changes:
            source = format_list([node.node for node in data_nodes], 4)
            self._log_once(f"filled in from {job.data.name} on {source}: {_describe(changes, class_names)}")
        return job_spec(completed)

    def with_shape(self, spec: dict[str, Any]) -> dict[str, Any]:
        """Add the model's shape if the nodes tell it. A job may run without, but its costs would not be known."""
        with suppress(FogError):
            keys = missing_shape_keys(job := job_from(spec)) if self._nodes else []
            if keys and (nodes := self._data_nodes(job, self._nodes or ())):
                changes, _ = _shape_changes(job, keys, self._outlines_of(job, nodes, SHORT_READ_TIMEOUT_S))
                return job_spec(_with_changes(spec, changes))
        return spec

    def _data_nodes(self, job: JobFile, nodes: Sequence[NodeSummary]) -> list[NodeSummary]:
        """Return the nodes that the job selects and that have its data set. Offline ones count if no other does."""
        name = job.data.name
        selected = [node for node in nodes if is_selected(job, node)]
        holders = [node for node in selected if name in node.datasets]
        if holders:
            lacking = [node.node for node in selected if name not in node.datasets and node.state == ONLINE]
            if lacking and not (job.nodes.select.names or job.retrain):
                self._log_once(f"left out, for lack of a data set {name}: {format_list(lacking, 4)}")
            return [node for node in holders if _takes_work(node) or job.nodes.select.names] or holders
        if others := [node.node for node in nodes if name in node.datasets]:
            problem = f"{name} is on {format_list(others, 4)}, which the job does not select; change nodes.select"
        else:
            problem = missing_dataset_message(name, nodes)
        if job.data.local and (keys := missing_shape_keys(job)):
            raise ConfigError(
                f"data.name: {problem}. To submit the job before its nodes are there, set {' and '.join(keys)}"
            )
        # A worker also finds a folder that was put into $FOGLEARN_DATA after its agent had started.
        if any(node.datasets for node in nodes) and not job.retrain:
            self._log_once(f"warning: {problem}")
        return []

    def _find_changes(
        self, spec: dict[str, Any], job: JobFile, roots: Sequence[NodeSummary], data_nodes: Sequence[NodeSummary]
    ) -> tuple[Changes, tuple[str, ...]]:
        """Return the keys to fill in, and the names of the classes."""
        roots_with_data = [node for node in roots if job.data.name in node.datasets]
        runs_as_written = _runs_as_written(job, roots)
        wait_s = SHORT_READ_TIMEOUT_S if runs_as_written else READ_TIMEOUT_S
        changes: Changes = {}
        if "local" not in spec.get("data", {}) and _may_be_local(spec, job):
            outlines = self._outlines_of(job, data_nodes, wait_s) if len(data_nodes) > 1 else Outlines()
            copies_differ = outlines.copies_differ
            # Equal copies stay partitioned, or one node would test on what another has trained on.
            if copies_differ or (copies_differ is None and not runs_as_written):
                changes["data.local"] = True
            elif copies_differ is None and outlines.reasons and known_shape(job.data.name) is None:
                self._log_once(
                    f"each node uses a part of its {job.data.name}; if their copies differ, set `data.local: true` "
                    f"({by_reason(outlines.reasons)[0]})"
                )
        is_local = job.data.local or bool(changes)
        # A root without a slot has the data set only because someone gave it a test set.
        has_test_set = any(node not in data_nodes for node in roots_with_data)
        if (
            has_test_set
            and job.evaluation.at_root
            and method_of(job).is_chain
            and isinstance(job.method.get("cut"), list | tuple)
        ):
            self._log_once(
                f"warning: a list of cuts tests on the first node with data, not on the trunk's {job.data.name}"
            )
        if "where" not in spec.get("evaluation", {}) and job.evaluation.at_root and not has_test_set:
            is_new_local_job = is_local and (bool(changes) or not runs_as_written or method_of(job).is_chain)
            if _evaluates_at_root(job) and not roots_with_data:
                _require_federated(spec, job, changes, roots)
                changes["evaluation.where"] = "federated"
            elif is_new_local_job and _may_evaluate_federated(spec, job, changes):
                changes["evaluation.where"] = "federated"
        # With `data.local`, the size of photos gives the shape, so the nodes are asked about the job as it is by now.
        keys = missing_shape_keys(_with_changes(spec, changes))
        if not (keys and (is_local or not roots_with_data or method_of(job).is_chain)) and "data.local" not in changes:
            return changes, ()
        outlines = self._outlines_of(job, data_nodes, wait_s)
        _require_enough_outputs(job, outlines.by_node)
        shape_changes, class_names = _shape_changes(job, keys, outlines)
        if "model.classes" in keys and not job.privacy.dp:
            for line in by_reason(outlines.reasons):
                self._log_once(f"warning: {line}; if it has other classes, set model.classes")
        for line in by_reason(outlines.unreadable):
            self._log_once(f"warning: the job cannot read {job.data.name} on {line}")
        if is_local and not job.trains_with_numpy:
            _require_same_classes(job, outlines.by_node)
        return changes | shape_changes, class_names

    def _outlines_of(self, job: JobFile, data_nodes: Sequence[NodeSummary], wait_s: float) -> Outlines:
        not_asked = ""
        if job.privacy.dp:
            not_asked = "it is not asked, because under privacy.dp its answer would get no noise"
        elif known_shape(job.data.name) is not None:
            not_asked = "the data set is well known"
        elif not self._asks_nodes:
            not_asked = "it is not asked, because this page may only read"
        key = repr((job.data.name, outline_request(job), wait_s, not_asked, [node.node for node in data_nodes]))
        if key not in self._outlines:
            self._outlines[key] = collect_outlines(self._client, job, data_nodes, wait_s, not_asked)
        return self._outlines[key]

    def _log_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            self._log(text)


def complete_job(client: Client, spec: dict[str, Any], log: Log, needs_shape: bool = False) -> dict[str, Any]:
    """Complete one validated job, as `JobCompleter.complete` does."""
    spec = (completer := JobCompleter(client, log)).complete(spec)
    return completer.with_shape(spec) if needs_shape else spec


def complete_from_this_machine(spec: dict[str, Any], log: Log, paths: Mapping[str, str]) -> dict[str, Any]:
    """Complete a validated job for a simulation, in which every node reads this machine's copy of the data set."""
    if "learner" in spec or "registry" in spec.get("model", {}):
        return spec
    job = job_from(spec)
    keys = missing_shape_keys(job)
    if not (keys and (job.data.local or method_of(job).is_chain) and nodes_can_complete(job)):
        return spec
    from fog_learning.data.stats.outline import outline_examples  # needs numpy

    outline = outline_examples(outline_request(job), job.data.name, paths, os.environ, is_private=False)
    changes, class_names = _shape_changes(job, keys, Outlines({"this machine": outline}))
    log(f"filled in from {job.data.name}: {_describe(changes, class_names)}")
    completed = _with_changes(spec, changes)
    check_startable(completed)
    return job_spec(completed)


def completed_like(stated: dict[str, Any], completed: dict[str, Any], earlier: dict[str, Any]) -> dict[str, Any]:
    """Return the job `completed` with the values that the job `earlier` has for the keys that `stated` leaves open."""
    spec = dict(completed)
    for dotted_key in _OPEN_KEYS:
        section, key = dotted_key.split(".")
        if section in spec and key not in stated.get(section, {}):
            spec[section] = {name: value for name, value in spec[section].items() if name != key}
            if key in earlier.get(section, {}):
                spec[section][key] = earlier[section][key]
    return spec


def _runs_as_written(job: JobFile, roots: Sequence[NodeSummary]) -> bool:
    """Whether the job can run with the defaults of the keys that it leaves out."""
    root_has_data = any(job.data.name in node.datasets for node in roots)
    if missing_shape_keys(job):
        return root_has_data and not job.data.local and not method_of(job).is_chain  # a stage's node needs no data
    return root_has_data or not _evaluates_at_root(job)


def _evaluates_at_root(job: JobFile) -> bool:
    return job.evaluation.at_root and not method_of(job).rates_at_slots


def _takes_work(node: NodeSummary) -> bool:
    return node.state == ONLINE and not node.draining and not node.exclusion_reason


def is_selected(job: JobFile, node: NodeSummary) -> bool:
    return job.nodes.select.admits(node.node, node.tier, node.site, node.labels)


def _possible_roots(job: JobFile, nodes: Sequence[NodeSummary], data_nodes: Sequence[NodeSummary]) -> list[NodeSummary]:
    """Return the nodes among which the coordinator will choose the one that closes the rounds."""
    method = method_of(job)
    if any(role.name == method.root and role.bound == "slot" for role in method.roles):
        return list(data_nodes)
    needs_torch = job.evaluation.at_root and not job.trains_with_numpy
    candidates = [node for node in nodes if _takes_work(node) and (node.torch or not needs_torch)]
    if job.placement is not None:  # costs decide, so it may be any that the section admits
        constraints = job.placement.constraints_for(method.root)
        candidates = [node for node in candidates if constraints.admits(node.node, node.tier, node.site, node.labels)]
        return candidates or list(data_nodes)
    names_with_data = {node.node for node in data_nodes}

    def rank(node: NodeSummary) -> tuple[bool, bool, int]:
        return node.tier == "cloud", node.node not in names_with_data, TIERS.index(node.tier)

    best_rank = max(map(rank, candidates), default=None)
    return [node for node in candidates if rank(node) == best_rank] or list(data_nodes)


def _may_be_local(spec: dict[str, Any], job: JobFile) -> bool:
    """Whether the job would be valid with `data.local`. Under DP that key decides whose budget is spent."""
    if job.privacy.dp:
        return False
    federated = {} if "where" in spec.get("evaluation", {}) else {"evaluation.where": "federated"}
    return _is_valid(spec, {"data.local": True}) or _is_valid(spec, {"data.local": True, **federated})


def _may_evaluate_federated(spec: dict[str, Any], job: JobFile, changes: Changes) -> bool:
    """Whether the nodes can evaluate without being told to. Under DP that would spend some of their budget."""
    return not job.privacy.dp and _is_valid(spec, {**changes, "evaluation.where": "federated"})


def _require_federated(spec: dict[str, Any], job: JobFile, changes: Changes, roots: Sequence[NodeSummary]) -> None:
    if _may_evaluate_federated(spec, job, changes):
        return
    choices = [where for where in ("federated", "none") if _is_valid(spec, {**changes, "evaluation.where": where})]
    remedy = f", or set evaluation.where to {' or '.join(choices)}" if choices else ""
    raise ConfigError(
        f"evaluation.where: {format_list([node.node for node in roots], 4)} would evaluate the model, but has no data "
        f"set {job.data.name}; give it test examples under that name{remedy}"
    )


def _shape_changes(job: JobFile, keys: Sequence[str], outlines: Outlines) -> tuple[Changes, tuple[str, ...]]:
    """Return the values of the missing keys of the model, and the names of the classes on all nodes."""
    known = outlines.by_node
    changes: Changes = {}
    class_names: tuple[str, ...] = ()
    if "model.input_shape" in keys and known:
        changes["model.input_shape"] = list(_common_shape(job, known))
    counts = [outline.classes for outline in known.values() if outline.classes is not None]
    if job.regression and "classes" not in job.model and max(counts, default=1) > 1:
        changes["model.classes"] = max(counts)
    elif "model.classes" in keys and job.privacy.dp and job.data.local:
        from fog_learning.data.labels import class_names as number_classes  # needs numpy
        from fog_learning.data.labels import normalise_label

        if not job.privacy.dp.classes:
            raise ConfigError(
                "model.classes: under privacy.dp the nodes may not tell which classes they have; "
                "list all of them in privacy.dp.classes"
            )
        listed = (normalise_label(str(name)) for name in job.privacy.dp.classes)
        class_names, changes["model.classes"] = number_classes("privacy.dp.classes", listed)
    elif "model.classes" in keys and any(counts):
        class_names = merged_class_names([outline.class_names for outline in known.values()])
        changes["model.classes"] = max(len(class_names), *counts)
    if missing := [key for key in keys if key not in changes]:
        if outlines.unreadable:  # no key of the model would help
            raise ConfigError(f"data: the job cannot read {job.data.name} on {by_reason(outlines.unreadable)[0]}")
        reasons = "; ".join(by_reason(outlines.reasons)[:3]) or "it has no labelled examples"
        raise ConfigError(f"the nodes do not say what {job.data.name} holds ({reasons}); set {' and '.join(missing)}")
    return changes, class_names


def _common_shape(job: JobFile, outlines: Mapping[str, ExampleOutline]) -> tuple[int, ...]:
    shapes = {outline.shape for outline in outlines.values()}
    if all(outline.is_image for outline in outlines.values()):  # every node resizes its photos to the model's shape
        size, *other_sizes = {shape[1:] for shape in shapes}
        is_too_large = prod(size) > MAX_PHOTO_PIXELS and not (job.data.image and job.data.image.size)
        return (max(shape[0] for shape in shapes), *(DEFAULT_PHOTO_SIZE if other_sizes or is_too_large else size))
    if len(shapes) == 1:
        return shapes.pop()
    groups = "; ".join(by_reason({node: str(list(outline.shape)) for node, outline in outlines.items()})[:4])
    raise ConfigError(
        f"the examples of {job.data.name} differ in shape ({groups}); "
        "choose the columns that all nodes have with data.features, or leave nodes out with nodes.select"
    )


def _require_enough_outputs(job: JobFile, outlines: Mapping[str, ExampleOutline]) -> None:
    stated_count = job.model.get("classes")
    names = merged_class_names([outline.class_names for outline in outlines.values()])
    if stated_count and len(names) > stated_count and not (job.regression or job.privacy.dp):
        raise ConfigError(
            f"model.classes: the nodes have {len(names)} classes ({_list_classes(names)}), but the job says "
            f"{stated_count}; remove the key"
        )


def _require_same_classes(job: JobFile, outlines: Mapping[str, ExampleOutline]) -> None:
    """Refuse a network for nodes with different classes, since each node would number them in its own way."""
    names_by_node = {
        node: outline.class_names for node, outline in outlines.items() if len(outline.class_names) == outline.classes
    }
    all_names = merged_class_names(list(names_by_node.values()))
    lacking = {
        node: f"no {_list_classes([name for name in all_names if name not in names])}"
        for node, names in names_by_node.items()
        if set(names) != set(all_names)
    }
    if lacking and job.loss == "cross_entropy" and not job.privacy.dp:
        source = " with the same model.source" if is_pretrained(job.model) else ""
        raise ConfigError(
            f"the nodes have different classes of {job.data.name} ({'; '.join(by_reason(lacking)[:4])}); use the model "
            f"ridge{source}, which allows that, or give every node all classes, for photos if only as empty folders"
        )


def _with_changes(spec: dict[str, Any], changes: Changes) -> JobFile:
    changed = dict(spec)
    for dotted_key, value in changes.items():
        section, key = dotted_key.split(".")
        changed[section] = {**changed.get(section, {}), key: value}
    return job_from(changed)


def _is_valid(spec: dict[str, Any], changes: Changes) -> bool:
    try:
        _with_changes(spec, changes)
    except ConfigError:
        return False
    return True


def _describe(changes: Changes, class_names: Sequence[str]) -> str:
    """Write the keys as a job file would have them, with the names of the classes."""
    texts = {key: f"{key}: {str(value).lower()}" for key, value in changes.items()}
    if class_names and "model.classes" in texts:
        texts["model.classes"] += f" ({_list_classes(class_names)})"
    return ", ".join(texts.values())


def _list_classes(names: Sequence[str]) -> str:
    return format_list([printable(name, 40) for name in names], 5)
