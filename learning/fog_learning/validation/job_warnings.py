"""The warnings of a checked job: keys without effect, and settings that may harm the model. Its method and its features name most of them. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec import Struct
from msgspec.structs import replace

from fog_common.config import Document
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of, plan_of
from fog_learning.features.basics import unread_keys
from fog_learning.features.table import FEATURES
from fog_learning.features.topology import keeps_first_tree
from fog_learning.job.ineffective_keys import Idle, idle_warnings
from fog_learning.job.sections import JobFile, Topology, Where, job_spec


def warnings_in(document: Document, job: JobFile, flat: bool = False) -> list[str]:
    """A line with file, line and key for each key of the document that has no effect or is likely to harm the model, in the file's order.

    job: as read from the document. flat: it is known to run on nodes of one tier and one site.
    """
    written = document.root
    if written.keys() >= job_spec(job).keys():  # a stored job has all defaults, which nobody has asked for
        written = {"method": job.method, "model": job.model}
    warnings = idle_warnings(_idle_keys(_as_star(job) if flat else job), written)
    for feature in FEATURES:
        warnings.update(feature.warnings(job))
    found = [(tuple(key.split(".")), text) for key, text in warnings.items()]
    return [str(document.error(path, text)) for path, text in sorted(found, key=lambda each: document.line(each[0]) or 0)]


def warnings_of_tasks(job: JobFile, roles: Collection[str]) -> list[str]:
    """A line for each key of `method` that has no effect because the fleet has given the job's tree no inner node. roles: of its tasks."""
    inner = {role.name for role in method_of(job).roles if role.bound == "tree"}
    if not (inner and roles) or inner & set(roles):
        return []
    (method, plan), written = plan_of(job), {"method": job.method}
    anyway = idle_warnings(method.idle(job, plan), written)
    return [f"{key}: {text}" for key, text in idle_warnings(method.idle(_as_star(job), plan), written).items() if key not in anyway]


def has_keys_for_heads(job: JobFile) -> bool:
    """Whether the fleet decides if some keys have an effect, so that `warnings_of_tasks` may name them."""
    return bool(warnings_of_tasks(job, {method_of(job).root}))


def _as_star(job: JobFile) -> JobFile:
    """The job without inner nodes, unless it names some."""
    return replace(job, topology=Topology(layers=[])) if job.topology == Topology() else job


def _idle_keys(job: JobFile) -> Iterator[Idle]:
    method, plan = plan_of(job)
    yield from method.idle(job, plan)
    yield from unread_keys(job)
    yield from _of_placement(job, method, plan)
    if job.nodes.select.names:
        yield Idle("nodes.select", ("tier",), "nodes.select.names chooses the nodes, whatever their tier")
    viewed = job.evaluation.where == "federated" and job.data.views and not job.data.local  # each node evaluates on its view of the test part
    if job.evaluation.where != "central" and not viewed:
        yield Idle("data", ("test_limit",), f"only evaluation.where: central reads the test part, this is {job.evaluation.where}")
    if not method.learners:
        yield Idle("model", ("send_frozen",), f"method {method.name} always sends frozen parameters")
    for feature in FEATURES:
        yield from feature.idle(job)


def _of_placement(job: JobFile, method: Method, plan: Struct) -> Iterator[Idle]:
    if job.placement is None or method.serves:
        return
    movable = [role for role in method.roles if role.bound != "slot"]
    absent = tuple(role.name for role in movable if role.bound == "free" and not (role.count(job, plan) if callable(role.count) else role.count))
    yield Idle("placement.roles", absent, "this job has no task of that role")
    if all(role.rates or role.name in absent or role.name in job.placement.roles for role in movable):
        why = "placement.roles replaces it for every role of this job" if movable else f"method {method.name} has no task without data"
        yield Idle("placement", Where.__struct_fields__, why)
    if job.topology == "auto" and (key := keeps_first_tree(job)):
        yield Idle("placement", ("margin", "hold_s"), f"a job with {key} keeps its first tree")
    elif method.demands is None and job.topology != "auto":
        yield Idle("placement", ("margin", "hold_s"), f"the costs of method {method.name} are not known, so no task moves to a cheaper node")
