"""Decides where a custom module can be cut, and says why not elsewhere. Imports torch.

A cut is known by the index of the block behind it. `cut_problem` needs only the module's outline, so every node can
afford it. `CutTrial` runs the whole module and its segments, which only the root's node does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import filterfalse, islice, pairwise
from math import inf, prod
from typing import Final

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.func import functional_call

from fog_common.errors import ConfigError
from fog_learning.models.call_interception import VALUE_READS, as_if_compiling
from fog_learning.models.forked_rng import forked_rng
from fog_learning.models.layers import Shape
from fog_learning.models.module_blocks import nested_blocks, probe_examples
from fog_learning.models.module_costs import measure_blocks
from fog_learning.models.module_effects import UNCUT_REMEDY, uncuttable
from fog_learning.models.module_outline import Flow, ModuleOutline, outline_module
from fog_learning.models.module_segment import Segment
from fog_learning.models.small_trials import gradient_digests
from fog_learning.models.spec import BlockFacts

CutProblem = Callable[[int], str]
"""Gives the reason why a cut does not work, or '' if it does."""
MAX_COMPARED_VALUES: Final = 1 << 16
MAX_TRIED_CUTS: Final = 8
"""How many other cuts are tried for a refusal, the nearest first."""


def check_cut(outline: ModuleOutline, cut: int, problem_of: CutProblem, trial: CutTrial | None) -> None:
    """Raise `ConfigError` if the cut has a problem or fails the trial, and name the nearest one that works."""
    try_cut: CutProblem = trial.problem if trial is not None else lambda _: ""
    if not (problem := problem_of(cut) or try_cut(cut)):
        return
    names = outline.blocks
    others = sorted(set(range(1, len(names))) - {cut}, key=lambda other: (abs(other - cut), other))
    candidates = islice(filterfalse(problem_of, others), MAX_TRIED_CUTS)
    if (nearest := next(filterfalse(try_cut, candidates), None)) is None:
        remedy = f"no cut between other blocks works, so change that or {UNCUT_REMEDY}"
    else:
        remedy = f"the nearest cut that works is between {names[nearest - 1]} and {names[nearest]}"
    raise ConfigError(f"the module cannot be cut between {names[cut - 1]} and {names[cut]}: {problem}; {remedy}")


def survey_cuts(module: nn.Module, input_shape: Shape) -> tuple[tuple[BlockFacts, ...], dict[str, str]]:
    """Measure the blocks, and give the reason for each after which no cut works. This spoils `module`."""
    outline = outline_module(module, input_shape, nested_blocks(module))
    blocks = measure_blocks(module, outline)
    try:
        trial = CutTrial(module, outline)
        problems = [trial.problem(cut) for cut in range(1, len(blocks))]
    except ConfigError as error:
        problems = [str(error)] * (len(blocks) - 1)
    reasons = {block.name: problem for block, problem in zip(blocks, problems, strict=False) if problem}
    without_cut = partial(replace, output_shape=(), activation_bytes=0)
    return tuple(without_cut(block) if block.name in reasons else block for block in blocks), reasons


def cut_problem(outline: ModuleOutline, cut: int) -> str:
    """Return what the outline shows to be wrong with a cut, or ''."""
    if statistics := outline.shared_names(cut) & outline.statistics:
        return f"{min(statistics)} changes in training, and is used on both sides"
    if problem := _flow_problem(outline, outline.training, cut) or _flow_problem(outline, outline.evaluation, cut):
        return problem
    training, evaluation = (
        [(value.shape, value.dtype) for value in flow.crossing(cut).values()]
        for flow in (outline.training, outline.evaluation)
    )
    return "" if training == evaluation else "other tensors cross it in training than in evaluation"


def _flow_problem(outline: ModuleOutline, flow: Flow, cut: int) -> str:
    for call in flow.calls:
        if call.block < cut and call.name in VALUE_READS and call.name not in flow.blocks:
            return (
                f"its control flow depends on data after {flow.blocks[call.block]}, where forward takes a tensor's "
                f"value into Python ({call.name.strip('_')}); use tensor operations such as torch.where instead"
            )
    values = flow.crossing(cut).values()
    if not any(value.is_learned for value in values):
        return f"nothing that {flow.blocks[cut - 1]} or an earlier block computes is used behind it"
    for value in values:
        if value.batch_axis is None:
            return (
                f"a tensor from {flow.blocks[value.block]} would cross it that has no axis with one entry per example "
                f"(its shape is {value.shape} for two examples)"
            )
    if sum(prod(value.example_shape) for value in values if value.is_sample) >= prod(outline.input_shape):
        return "forward uses the examples themselves behind it, and they must stay on their nodes"
    return ""


class CutTrial:
    """Compares the segments of a module with the whole. It takes over `module`, which is of no use afterwards."""

    def __init__(self, module: nn.Module, outline: ModuleOutline, held_bytes: float = inf) -> None:
        """`held_bytes` limits the activations that are held for comparing gradients. With 0, none are compared."""
        self._held_bytes = held_bytes
        self._module = module
        self._outline = outline
        examples = probe_examples(module, outline.input_shape, 3)
        # Two nodes' batches. The examples of the second end in zeros, as padded sequences do.
        self._batches: tuple[Tensor, ...] = examples[:1], _padded(examples[1:])
        self._union = torch.cat(self._batches)
        if any(outline.mixing):  # such a module is never given a part of a batch, unless the job asks for that
            self._batches = (self._union,)
        self._weights = {name: weight for name, weight in module.named_parameters() if weight.requires_grad}
        with _same_random_numbers(), torch.no_grad():
            module.eval()
            self._expected = _thinned(module(self._union.clone()))
            try:
                apart = torch.cat([_thinned(module(batch.clone())) for batch in self._batches])
            except Exception:  # a user's module may raise any exception
                raise uncuttable("forward fails for a batch of one example", "give each squeeze() its axis") from None
        if not _is_close(apart, self._expected) or not (any(outline.mixing) or self._keeps_rows_apart()):
            raise ConfigError(
                "the module cannot be cut: what it gives for an example depends on the other examples of the batch; "
                f"{UNCUT_REMEDY}"
            )
        self._buffers = {name: buffer.clone() for name, buffer in module.named_buffers()}
        try:
            with as_if_compiling():
                self._expected_gradients = self._gradients(module.train()) if held_bytes else {}
        except RuntimeError as error:
            raise ConfigError(f"the module has no gradients: {error}") from None
        # In training, a segment is given its weights for one forward pass. It must not reach the module's own.
        self._weights = {name: weight.detach().requires_grad_() for name, weight in self._weights.items()}
        for name, weight in self._weights.items():
            module.get_parameter(name).data = weight.new_zeros(()).expand(weight.shape)

    def _keeps_rows_apart(self) -> bool:
        """Check in training what the outline may have missed, where weights without values gave NaN."""
        changed = self._union + self._union.frac()  # ids and padding stay, since the random draws may depend on them

        def outputs(*rows: Tensor) -> Tensor:
            with _same_random_numbers(), torch.no_grad(), as_if_compiling():
                return _thinned(self._module.train()(torch.cat(rows)))

        mixed = outputs(self._union[:1], changed[1:])
        return _is_close(mixed[0], outputs(self._union)[0]) and _is_close(mixed[1:], outputs(changed)[1:])

    def problem(self, cut: int) -> str:
        """Return why the two segments compute something else than the whole, or ''."""
        return cut_problem(self._outline, cut) or self.problem_of_segments([cut])

    def problem_of_segments(self, cuts: Sequence[int]) -> str:
        bounds = (0, *cuts, len(self._outline.blocks))
        first, *others = (Segment(self._module, self._outline, *span) for span in pairwise(bounds))
        try:
            with _same_random_numbers(), torch.no_grad():
                joined = torch.cat([self._run([first], batch, training=False) for batch in self._batches])
                output = _thinned(self._run(others, joined, training=False))
            if not _is_close(output, self._expected):
                return "its parts give another result than the whole"
            train_parts = partial(self._run, [first, *others], training=True)
            gradients = self._gradients(train_parts) if self._held_bytes else {}
        except Exception as error:  # a user's module may raise any exception
            return " ".join(str(error).split())[:200] or type(error).__name__
        noise = 1e-5 * max((float(gradient.norm()) for gradient in self._expected_gradients.values()), default=0)
        for name, expected in self._expected_gradients.items():
            if (gradients[name] - expected).norm() > 1e-2 * expected.norm() + noise:
                return f"{name} would get another gradient than in the whole"
        return ""

    def _run(self, segments: Sequence[Segment], x: Tensor, training: bool) -> Tensor:
        x = x.clone()
        for segment in segments:
            tensors = {name: self._weights.get(name, weight) for name, weight in segment.named_parameters()}
            tensors |= {name: self._buffers.get(name, buffer).clone() for name, buffer in segment.named_buffers()}
            x = functional_call(segment.train(training), tensors, (x,))
        return x

    def _gradients(self, forward: Callable[[Tensor], Tensor]) -> dict[str, Tensor]:
        def loss() -> Tensor:
            with _same_random_numbers():
                output = _thinned(forward(self._union.clone()))
            return (output * torch.arange(output.numel()).reshape(output.shape).cos()).sum()

        return gradient_digests(loss, self._weights, self._held_bytes)


def _thinned(output: Tensor) -> Tensor:
    """Return evenly spread values of each example, because a score for each token and word takes much memory."""
    return output.reshape(len(output), -1)[:, :: output[0].numel() // MAX_COMPARED_VALUES | 1].clone()


def _padded(examples: Tensor) -> Tensor:
    """Zero the end of each example along its first and its last axis, by another length in each example."""
    for index, example in enumerate(examples):
        for axis in {0, example.dim() - 1}:
            example.movedim(axis, 0)[max(1, example.shape[axis] * (index + 2) // 4) :] = 0
    return examples


@contextmanager
def _same_random_numbers() -> Iterator[None]:
    """Also turn off the fast path of torch's Transformer, which gives other values at padded positions."""
    had_fast_path = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        with forked_rng(0):
            yield
    finally:
        torch.backends.mha.set_fastpath_enabled(had_fast_path)


def _is_close(actual: Tensor, expected: Tensor) -> bool:
    tolerance = 1e-4 * float(expected.nan_to_num().abs().max()) + 1e-5
    return actual.shape == expected.shape and torch.allclose(actual, expected, rtol=0, atol=tolerance, equal_nan=True)
