"""The part of the preflight that checks the cuts of a custom module, and measures its blocks for placement."""

from __future__ import annotations

from functools import partial

from msgspec import UNSET
from torch import nn

from fog_common.errors import ConfigError
from fog_common.wire.control.preflight_findings import BlockReport
from fog_learning.core.registry import plan_of
from fog_learning.job.sections import JobFile
from fog_learning.models.module_costs import measure_blocks
from fog_learning.models.module_cuts import CutProblem, CutTrial, check_cut, cut_problem
from fog_learning.models.module_outline import ModuleOutline


def cuts_of(job: JobFile, blocks: tuple[str, ...]) -> tuple[int, ...]:
    """Return the job's cuts. Raise ConfigError if the model has no such blocks."""
    method, plan = plan_of(job)
    return () if method.segments is None else method.segments.cut(plan, blocks)


def check_job_cuts(job: JobFile, outline: ModuleOutline, trial: CutTrial | None = None) -> None:
    """Raise ConfigError unless the job's cuts work. With a `trial`, they are also tried."""
    cuts = cuts_of(job, outline.blocks)
    problem = trial.problem_of_segments(cuts) if trial is not None and len(cuts) > 1 else ""
    module_problem: CutProblem = partial(cut_problem, outline)
    if trial is not None and (problem or len(cuts) == 1):
        module_problem = trial.problem
    for cut in cuts:
        joins_sources = cut == cuts[0] and plan_of(job)[0].branches
        check_cut(outline, cut, partial(_job_problem, job, outline, module_problem, joins_sources))
    if problem:
        names = " and before ".join(outline.blocks[cut] for cut in cuts)
        raise ConfigError(f"the module cannot be cut both before {names}: {problem}; move or remove one of these cuts")


def _job_problem(
    job: JobFile, outline: ModuleOutline, module_problem: CutProblem, joins_sources: bool, cut: int
) -> str:
    if problem := cut_problem(outline, cut):
        return problem
    if tied := outline.shared_names(cut) & outline.trained:
        return f"{min(tied)} is used on both sides"
    values = outline.training.crossing(cut).values()
    if joins_sources and len(values) > 1:
        return f"{len(values)} tensors cross it (a skip connection or a mask?), and sources can be joined only at one"
    if job.method.get("wire", "float32") != "float32" and not all(value.has_gradient for value in values):
        return "a mask crosses it, which the codec in method.wire would change; remove that key"
    return module_problem(cut)


def cut_warnings(job: JobFile, outline: ModuleOutline, slots: int) -> list[str]:
    """Return what a user should know about cuts that work."""
    method, plan = plan_of(job)
    assert method.segments is not None
    cuts = cuts_of(job, outline.blocks)
    warnings = []
    for index in method.segments.partial_batches(plan, outline.blocks) if slots > 1 else ():
        if statistics := outline.statistics & outline.tensor_names(index, index + 1):
            warnings.append(
                f"training is not exact: {min(statistics).rpartition('.')[0]} keeps statistics of its batch, as "
                "BatchNorm does, and each node has only a part of the batch; use GroupNorm in the blocks on the nodes"
            )
            break
    if any(value.is_sample for value in outline.training.crossing(cuts[0]).values()):
        warnings.append(
            f"a part of each example leaves its node as it is, because forward uses it from {outline.blocks[cuts[0]]} on"
        )
    return warnings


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
