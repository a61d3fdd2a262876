"""Tells whether a model that is not cut is too large for every node, so that waiting for memory would not help."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.api.plans import PROPOSED_CUT
from fog_common.wire.control.preflight_findings import BlockReport
from fog_coordinator.placement.node_selection import matching_nodes, nodes_lacking_data
from fog_coordinator.planning import planner
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.method import Method
from fog_learning.job.base_weights import pinned_base_files
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import JobFile
from fog_learning.models import needs_torch_to_export

EXPORTER_BYTES, WEIGHT_COPIES, RESULT_COPIES = 400_000_000, 5, 2
"""What a node's export takes: torch with its exporter, copies of all weights, and further ones of those trained."""


def oversize_reason(file: JobFile, method: Method, blocks: planner.BlockReports, nodes: Iterable[Node]) -> str | None:
    """Compare a task's need with all the memory of the known nodes with data. `resources.memory_mb` overrules this."""
    if method.gives_exports and not file.resources.memory_mb:
        return _oversize_export_reason(file, matching_nodes(file.nodes, nodes))
    is_network = method.reads_data and file.learner is UNSET and not (file.fits_from_sums or file.trains_with_numpy)
    if not is_network or method.segments or method.serves or file.models or file.resources.memory_mb:
        return None
    matching = matching_nodes(file.nodes, nodes)
    lacking = nodes_lacking_data(file, method, matching)
    sizes = {node.node: node.profile.memory_bytes for node in matching if node.node not in lacking}
    if not sizes or not all(sizes.values()) or sizes.keys() < set(file.nodes.select.names):
        return None
    estimate = "about"
    if not blocks and (pretrained := pretrained_of(file.model)) and pretrained.base:
        count, estimate = pretrained.base.file.size_bytes // 4, "at least"
        blocks = (BlockReport("all", (1,), (1,), count, 0, count if pretrained.train == "lora" else 0),)
    needs = planner.estimate_memory(file, method, blocks)
    if planner.can_plan(file, blocks):
        with suppress(ConfigError):
            needs = planner.requirement_options(file, len(sizes), blocks)[0].memory
    need, role = max(((needs.get(role, 0), role) for role in method.role_names("slot")), default=(0, ""))
    largest = max(sorted(sizes), key=sizes.__getitem__)
    if need <= sizes[largest]:
        return None
    return (
        f"the model fits no node: a {role} needs {estimate} {need / 1e6:.0f} MB, "
        f"and the largest node with data, {largest}, has {sizes[largest] / 1e6:.0f} MB; {PROPOSED_CUT}"
    )


def _oversize_export_reason(file: JobFile, nodes: Iterable[Node]) -> str | None:
    """An export holds the whole model, even if a chain has trained it."""
    model, sizes = registered_model(file), {node.node: node.profile.memory_bytes for node in nodes}
    if not (model and model.card and model.source and needs_torch_to_export(model.card.model) and sizes):
        return None
    files = (model.source, *pinned_base_files(model.card.model).values())
    need = EXPORTER_BYTES + WEIGHT_COPIES * max(each.size_bytes for each in files) + RESULT_COPIES * files[0].size_bytes
    largest = max(sorted(sizes), key=sizes.__getitem__)
    if not all(sizes.values()) or need <= sizes[largest]:
        return None
    return (
        f"a node needs about {need / 1e6:.0f} MB to export {model.registry}, and {largest} has "
        f"{sizes[largest] / 1e6:.0f} MB; run an agent with the model's libraries and code on a larger machine, such as "
        f"this one, and then `fogctl model export {model.registry} --precision {model.precision} --node NAME`"
    )
