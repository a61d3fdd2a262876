"""The part of the preflight that checks the cuts of a custom module, and measures its blocks for placement."""

from __future__ import annotations

from functools import partial

from msgspec import UNSET
from torch import nn

from fog_common.errors import ConfigError
from fog_common.wire.control.preflight_findings import BlockReport
from fog_learning.core.registry import method_of, plan_of
from fog_learning.job.sections import JobFile
from fog_learning.models.module_costs import measure_blocks
from fog_learning.models.module_cuts import CutTrial, check_cut, cut_problem
from fog_learning.models.module_outline import ModuleOutline


def cuts_of(job: JobFile, blocks: tuple[str, ...]) -> tuple[int, ...]:
    """Return the job's cuts. Raise ConfigError if the model has no such blocks."""
    method, plan = plan_of(job)
    return () if method.segments is None else method.segments.cut(plan, blocks)


def check_job_cuts(job: JobFile, outline: ModuleOutline, trial: CutTrial | None = None, slots: int = 1) -> None:
    """Raise ConfigError unless the job's cuts work for so many nodes with data. With a `trial`, they are also tried."""
    cuts = [cut for cut in cuts_of(job, outline.blocks) if cut < len(outline.blocks)]
    problem = trial.problem_of_segments(cuts) if trial is not None and cuts else ""
    for cut in cuts:
        begins_tail = bool(job.method.get("u_shaped")) and cut == cuts[-1]
        on_nodes = "behind" if begins_tail else "before" if cut == cuts[0] else None
        check_cut(outline, cut, partial(_job_problem, job, outline, slots, on_nodes), trial if problem else None)
    if problem:
        names = " and before ".join(outline.blocks[cut] for cut in cuts)
        raise ConfigError(f"the module cannot be cut both before {names}: {problem}; move or remove one of these cuts")


def _job_problem(job: JobFile, outline: ModuleOutline, slots: int, on_nodes: str | None, cut: int) -> str:
    """`on_nodes` says whether the nodes with data run the blocks "before" the cut or those "behind" it."""
    if problem := cut_problem(outline, cut):
        return problem
    values, tied = outline.training.crossing(cut).values(), outline.shared_names(cut) & outline.trained
    is_frozen = job.method.get("backward") == "frozen_front"
    if job.method.get("wire", "float32") != "float32" and not all(value.has_gradient for value in values):
        return "a mask crosses it, which the codec in method.wire would change; remove that key"
    if method_of(job).branches:
        if on_nodes and len(values) > 1:
            return (
                f"{len(values)} tensors cross it (a skip connection or a mask?), and sources can be joined only at one"
            )
        return f"{min(tied)} is used on both sides, which only fcddt allows" if tied else ""
    if not on_nodes:
        return ""
    if tied and (is_frozen or job.method.get("sync_every", 1) > 1):
        copy = "a frozen front" if is_frozen else "a node between two syncs (method.sync_every)"
        return f"{min(tied)} is used on both sides, and {copy} would have other values of it"
    slots = max(slots, job.stated_data_node_count or 0)
    may_grow = job.data.local and not job.stated_data_node_count
    if (slots > 1 or may_grow) and not job.method.get("inexact_batchnorm"):
        for block in range(cut) if on_nodes == "before" else range(cut, len(outline.blocks)):
            uses_old_statistics = is_frozen and outline.statistics & outline.tensor_names(block, block + 1)
            if (layer := outline.mixing[block]) and not uses_old_statistics:
                inner_cut = outline.inner_cuts[block] if on_nodes == "before" else ""
                return (
                    f"{layer} mixes the rows of a batch, as BatchNorm does, and each node would have only its own; "
                    + ("" if slots > 1 else "set nodes.count: 1 so that no second node joins, ")
                    + (f"cut before it, as with cut: {inner_cut}, " if inner_cut else "")
                    + "use GroupNorm, or accept inexact training with method.inexact_batchnorm: true"
                )
    return ""


def cut_warnings(job: JobFile, outline: ModuleOutline) -> list[str]:
    """Return what a user should know about cuts that work."""
    cut = cuts_of(job, outline.blocks)[0]
    if cut == len(outline.blocks) or not any(value.is_sample for value in outline.training.crossing(cut).values()):
        return []
    return [f"a part of each example leaves its node as it is, because forward uses it from {outline.blocks[cut]} on"]


def describe_cut_blocks(module: nn.Module, outline: ModuleOutline) -> tuple[BlockReport, ...]:
    sizes = {name: parameter.numel() for name, parameter in module.named_parameters()}
    return tuple(
        BlockReport(
            block.name,
            block.input_shape,
            () if cut < len(outline.blocks) and cut_problem(outline, cut) else block.output_shape,
            block.parameters,
            block.flops,
            block.frozen or UNSET,
            block.kept_values,
            outline.mixing[cut - 1],
            sum(sizes.get(name, 0) for name in outline.tensor_names(cut - 1, cut) & outline.tensor_names(0, cut - 1)),
            bool(outline.shared_names(cut) & outline.trained),
            not all(value.has_gradient for value in outline.training.crossing(cut).values()),
        )
        for cut, block in enumerate(measure_blocks(module, outline), 1)
    )
