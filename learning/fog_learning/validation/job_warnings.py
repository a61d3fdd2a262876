"""Collects the warnings about a valid job file: keys without effect, and settings that may harm the model.

Most of them come from the job's learning method and from the features (capabilities such as compression or privacy).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec import Struct
from msgspec.structs import replace

from fog_common.config import Document
from fog_learning.core.method import Method, Role
from fog_learning.core.registry import method_of, plan_of
from fog_learning.features.basics import unread_keys
from fog_learning.features.table import FEATURES
from fog_learning.features.topology import key_that_pins_tree
from fog_learning.job.ineffective_keys import IneffectiveKeys, ineffective_key_warnings
from fog_learning.job.sections import JobFile, NodeConstraints, Topology, job_spec


def collect_warnings(document: Document, job: JobFile, is_flat_fleet: bool = False) -> list[str]:
    """Return a warning with file, line and key for each ineffective or harmful key, in the order of the file.

    `job` was read from `document`. `is_flat_fleet` says that all nodes are known to be of one tier (kind, such as edge)
    at one site. The job then has no cluster heads.
    """
    raw_job = document.root
    if raw_job.keys() >= job_spec(job).keys():  # a stored job spells out all defaults, which deserve no warning
        raw_job = {"method": job.method, "model": job.model}
    warnings = ineffective_key_warnings(_ineffective_keys(_as_star(job) if is_flat_fleet else job), raw_job)
    for feature in FEATURES:
        warnings.update(feature.warnings(job))
    text_by_path = {tuple(key.split(".")): text for key, text in warnings.items()}
    paths_in_file_order = sorted(text_by_path, key=lambda path: document.line(path) or 0)
    return [str(document.error(path, text_by_path[path])) for path in paths_in_file_order]


def flat_tree_warnings(job: JobFile, roles: Collection[str]) -> list[str]:
    """Return a warning for each key of `method` that has no effect because the job was given no cluster heads.

    `roles` are the roles of the tasks that were placed.
    """
    # The roles that are bound to the inner nodes of the aggregation tree are those of the cluster heads.
    tree_roles = set(method_of(job).role_names("tree"))
    has_cluster_heads = bool(tree_roles & set(roles))
    if not tree_roles or not roles or has_cluster_heads:
        return []
    method, plan = plan_of(job)
    raw_job = {"method": job.method}
    existing_warnings = ineffective_key_warnings(method.idle(job, plan), raw_job)
    return [
        f"{key}: {text}"
        for key, text in ineffective_key_warnings(method.idle(_as_star(job), plan), raw_job).items()
        if key not in existing_warnings
    ]


def has_cluster_head_keys(job: JobFile) -> bool:
    """Whether the job has keys that take effect only with cluster heads, which `flat_tree_warnings` may name."""
    # Ask as if only the root (the top server) had been placed, and no cluster head.
    return bool(flat_tree_warnings(job, {method_of(job).root}))


def _as_star(job: JobFile) -> JobFile:
    """Return the job without cluster heads, unless it specifies its own tree."""
    return replace(job, topology=Topology(layers=[])) if job.topology == Topology() else job


def _ineffective_keys(job: JobFile) -> Iterator[IneffectiveKeys]:
    method, plan = plan_of(job)
    yield from method.idle(job, plan)
    yield from unread_keys(job)  # keys that other settings leave without effect
    yield from _ineffective_placement_keys(job, method, plan)
    if job.nodes.select.names:
        yield IneffectiveKeys("nodes.select", ("tier",), "nodes.select.names chooses the nodes, whatever their tier")
    # With `data.views`, each node sees its own features of all examples, and evaluates on those of the test set.
    evaluates_on_views = job.evaluation.where == "federated" and job.data.views and not job.data.local
    if job.evaluation.where != "central" and not (evaluates_on_views or job.evaluates_on_local_test_part):
        yield IneffectiveKeys(
            "data",
            ("test_limit",),
            f"only evaluation.where: central reads the test part, this is {job.evaluation.where}",
        )
    if not method.learners:  # only methods that can run a user's training code leave frozen parameters out
        yield IneffectiveKeys("model", ("send_frozen",), f"method {method.name} always sends frozen parameters")
    for feature in FEATURES:
        yield from feature.ineffective_keys(job)


def _ineffective_placement_keys(job: JobFile, method: Method, plan: Struct) -> Iterator[IneffectiveKeys]:
    """Yield the keys of `placement`, the section that chooses nodes for tasks without data, that have no effect."""
    if job.placement is None or method.serves:
        return
    # A role is `bound` to the nodes with data ("slot"), to the inner nodes of a tree ("tree"), or to none ("free").
    movable_roles = [role for role in method.roles if role.bound != "slot"]

    def task_count(role: Role) -> int:
        return role.count(job, plan) if callable(role.count) else role.count

    unused_roles = tuple(role.name for role in movable_roles if role.bound == "free" and not task_count(role))
    yield IneffectiveKeys("placement.roles", unused_roles, "this job has no task of that role")
    # A role that `rates` is an evaluator, which always runs on a node with data.
    if all(role.rates or role.name in unused_roles or role.name in job.placement.roles for role in movable_roles):
        if movable_roles:
            reason = "placement.roles replaces it for every role of this job"
        else:
            reason = f"method {method.name} has no task without data"
        yield IneffectiveKeys("placement", NodeConstraints.__struct_fields__, reason)
    # `margin` and `hold_s` govern when a task moves to a cheaper node, which needs the method's costs (`demands`).
    # With some keys, such as `compression`, an automatically chosen tree never changes.
    if job.topology == "auto" and (key := key_that_pins_tree(job)):
        yield IneffectiveKeys("placement", ("margin", "hold_s"), f"a job with {key} keeps its first tree")
    elif method.demands is None and job.topology != "auto":
        yield IneffectiveKeys(
            "placement",
            ("margin", "hold_s"),
            f"the costs of method {method.name} are not known, so no task moves to a cheaper node",
        )
