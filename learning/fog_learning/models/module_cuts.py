"""Split a user's `nn.Module` into consecutive parts (stages) that can run on different nodes.

Split learning and split inference need this. It imports torch, and uses torch.distributed.pipelining.

A module is cut between blocks. A block is a top-level child with parameters, and blocks are ordered as `forward` uses
them. Operations between two children belong to the first. If a single child holds all parameters, the module is cut
inside that child. Parameters keep their names. Before a split is used, its outputs are compared with those of the full
module at two batch sizes.

A `ConfigError` gives the reason if the module cannot be cut:
- Its control flow depends on the data, or it uses a block twice.
- Several tensors cross the cut, or a weight is used on both sides.
- Training changes a buffer, as in BatchNorm, or an example's output depends on the rest of its batch.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from itertools import pairwise
from math import prod
from typing import Any, Final

import torch
from torch import Tensor, nn

from fog_common.errors import ConfigError
from fog_common.system.quiet_exporter import quiet_export
from fog_learning.models.custom_checks import takes_integer_inputs
from fog_learning.models.layers import Shape
from fog_learning.models.spec import BlockFacts

PROBE_BATCH_SIZES: Final = (2, 3)
"""The batch sizes at which a cut is tested. The second reveals a batch size that was captured as a constant."""
_RECURRENT_OPS: Final = ("aten.lstm", "aten.gru", "aten.rnn_")


def block_names(module: nn.Module, input_shape: Shape) -> tuple[str, ...]:
    """Return the block names in order of use. Raise `ConfigError` if the module rejects examples of this shape."""
    prefix, parent = "", module
    # Descend for as long as a single child holds all the parameters.
    while True:
        children = [(name, child) for name, child in parent.named_children() if any(True for _ in child.parameters())]
        has_direct_parameters = any(True for _ in parent.parameters(recurse=False))
        if len(children) != 1 or has_direct_parameters:
            break
        name, only_child = children[0]
        if not any(True for grandchild in only_child.children() for _ in grandchild.parameters()):
            break
        prefix, parent = f"{prefix}{name}.", only_child
    used_blocks: list[str] = []
    hooks = [child.register_forward_pre_hook(_recording_hook(used_blocks, prefix + name)) for name, child in children]
    try:
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            module(probe_examples(module, input_shape, PROBE_BATCH_SIZES[0]))
    except Exception as error:  # a user's module may raise any exception
        raise ConfigError(f"the module does not take examples of shape {tuple(input_shape)}: {error}") from None
    finally:
        for hook in hooks:
            hook.remove()
    if reused_block := next((name for name in used_blocks if used_blocks.count(name) > 1), None):
        raise ConfigError(
            f"the module cannot be cut: forward uses its block {reused_block} {used_blocks.count(reused_block)} times"
        )
    return tuple(used_blocks)


def outline_blocks(module: nn.Module, input_shape: Shape) -> tuple[BlockFacts, ...]:
    """Return the names and shapes of the blocks, without their costs.

    This is far quicker than `measure_blocks`, which tries every cut. It raises the same errors as `block_names`.
    """
    names = block_names(module, input_shape)
    shapes = list[Shape]()

    def record_shape(block: nn.Module, inputs: tuple[Any, ...]) -> None:
        shapes.append(tuple(inputs[0].shape[1:]) if inputs and isinstance(inputs[0], Tensor) else ())

    hooks = [module.get_submodule(name).register_forward_pre_hook(record_shape) for name in names]
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        output = module(probe_examples(module, input_shape, PROBE_BATCH_SIZES[0]))
        record_shape(module, (output,))  # the last block's output shape
    for hook in hooks:
        hook.remove()
    return tuple(
        BlockFacts(name, before, after, parameters=0, parameter_bytes=0, flops=0, activation_bytes=0)
        for name, (before, after) in zip(names, pairwise(shapes), strict=True)
    )


def extract_segment(
    module: nn.Module, input_shape: Shape, first: int, last: int | None, training: bool = True
) -> nn.Module:
    """Return one stage: a copy of blocks `first` to `last - 1`, or to the end if `last` is None.

    A stage that is cut out stays permanently in the mode that `training` selects.

    Raises:
        ConfigError: The module cannot be cut there.
    """
    names = block_names(module, input_shape)
    end = len(names) if last is None else last
    if not 0 <= first < end <= len(names):
        raise ConfigError(f"the module has blocks 0..{len(names) - 1} ({', '.join(names)}), not {first}..{end - 1}")
    cut_points = [cut_point for cut_point in (first, end) if 0 < cut_point < len(names)]
    if not cut_points:
        return copy.deepcopy(module)
    stages = split_module(module, input_shape, [names[cut_point] for cut_point in cut_points], training)
    return stages[0 if first == 0 else 1]


def split_module(
    module: nn.Module, input_shape: Shape, cut_before: list[str], training: bool = True
) -> list[nn.Module]:
    """Split the module before each block in `cut_before`, and verify the stages. Raise `ConfigError` on failure."""
    make_pipeline, split_point = _import_splitter()
    _check_batch_independence(module, input_shape)
    full_module = copy.deepcopy(module).train(training)
    cut_description = " and ".join(cut_before)
    try:
        with quiet_export(), torch.random.fork_rng(devices=[]):
            pipe = make_pipeline(
                copy.deepcopy(full_module),
                (probe_examples(module, input_shape, PROBE_BATCH_SIZES[0]),),
                split_spec=dict.fromkeys(cut_before, split_point.BEGINNING),
            )
            stages = [pipe.get_stage_module(index) for index in range(len(cut_before) + 1)]
    except Exception as error:  # the splitter may raise any exception, even RecursionError
        raise ConfigError(
            f"the module cannot be cut before {cut_description}: {_explain_split_failure(error)}"
        ) from None
    _check_not_recurrent(stages)
    _check_cut_points(stages, cut_before)
    _check_weights(full_module, stages, cut_description)
    _check_results(full_module, stages, input_shape, cut_description)
    return stages


def measure_blocks(module: nn.Module, input_shape: Shape) -> tuple[tuple[BlockFacts, ...], dict[str, str]]:
    """Measure the size and the per-example cost of each block, by trying a cut after it.

    If no cut is possible after a block, it has no output shape, and its FLOPs are added to the next block's.

    Returns:
        The sizes and costs of each block, and for each block after which no cut is possible, the reason.
    """
    names = block_names(module, input_shape)
    value_bytes = torch.empty(0, dtype=_dtype(module)).element_size()
    total_flops = _count_flops(module, input_shape)
    blocks = []
    cut_problems = {}
    block_input_shape: Shape = tuple(input_shape)
    previous_flops = 0
    for index, name in enumerate(names):
        shape: Shape = ()
        flops = previous_flops
        if index + 1 == len(names):
            with torch.no_grad(), torch.random.fork_rng(devices=[]):
                shape = tuple(module(probe_examples(module, input_shape, PROBE_BATCH_SIZES[0])).shape[1:])
                flops = total_flops
        else:
            try:
                first_stage = split_module(module, input_shape, [names[index + 1]])[0]
                with torch.no_grad(), torch.random.fork_rng(devices=[]):
                    shape = tuple(first_stage(probe_examples(module, input_shape, PROBE_BATCH_SIZES[0])).shape[1:])
                flops = _count_flops(first_stage, input_shape)
            except ConfigError as error:
                cut_problems[name] = str(error)
        parameters = sum(
            parameter.numel() for key, parameter in module.named_parameters() if key.startswith(f"{name}.")
        )
        blocks.append(
            BlockFacts(
                name,
                block_input_shape,
                shape,
                parameters,
                parameters * value_bytes,
                flops - previous_flops,
                prod(shape) * value_bytes if shape else 0,
            )
        )
        block_input_shape, previous_flops = shape, flops
    return tuple(blocks), cut_problems


def measure_as_one_block(module: nn.Module, input_shape: Shape) -> BlockFacts:
    """Measure the entire module as a single block."""
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        shape = tuple(module(probe_examples(module, input_shape, PROBE_BATCH_SIZES[0])).shape[1:])
    value_bytes = torch.empty(0, dtype=_dtype(module)).element_size()
    parameters = sum(parameter.numel() for parameter in module.parameters())
    return BlockFacts(
        "all",
        tuple(input_shape),
        shape,
        parameters,
        parameters * value_bytes,
        _count_flops(module, input_shape),
        prod(shape) * value_bytes,
    )


# -- the splitter --------------------------------------------------------------------------


def _import_splitter() -> tuple[Callable[..., Any], Any]:
    """Import torch's `pipeline` and `SplitPoint`. Their API is labelled alpha, so it is used only in this module."""
    try:
        from torch.distributed.pipelining import SplitPoint, pipeline
    except ImportError:
        raise ConfigError(
            f"a custom module is cut by torch.distributed.pipelining, which torch {torch.__version__} on this node "
            "does not have; install torch 2.5 or newer, built with distributed"
        ) from None
    return pipeline, SplitPoint


def _explain_split_failure(error: BaseException) -> str:
    text = " ".join(str(error).split())
    if "full graph" in text or isinstance(error, RecursionError):
        cause: BaseException | None = error
        while cause is not None and "data-dependent" not in str(cause).lower():
            cause = cause.__cause__ or cause.__context__
        if cause is not None:
            problem = "its control flow depends on data"
        else:
            problem = "torch.export cannot capture it as one graph"
        return (
            f"{problem}; write forward without Python branches on tensor values, "
            "or choose a method that trains it uncut"
        )
    return text[:300] or type(error).__name__


def _check_cut_points(stages: list[nn.Module], cut_before: list[str]) -> None:
    """Raise `ConfigError` unless exactly one tensor crosses each cut."""
    for stage, name in zip(stages[1:], cut_before, strict=True):
        count = sum(node.op == "placeholder" for node in _graph(stage).nodes)
        if count != 1:
            raise ConfigError(
                f"the module cannot be cut before {name}: "
                f"{count} tensors cross the cut (a skip connection?); cut it elsewhere"
            )
    for stage, name in zip(stages[:-1], cut_before, strict=True):
        (output,) = (node.args[0] for node in _graph(stage).nodes if node.op == "output")
        if isinstance(output, tuple | list) and len(output) != 1:
            raise ConfigError(
                f"the module cannot be cut before {name}: "
                f"{len(output)} tensors cross the cut (a skip connection?); cut it elsewhere"
            )


def _check_not_recurrent(stages: list[nn.Module]) -> None:
    """Raise `ConfigError` for recurrent ops, before any stage that holds one is run.

    Their captured form has an initial state for `PROBE_BATCH_SIZES[0]` examples. With any other batch size, `aten.lstm`
    reads and writes out of bounds.
    """
    for stage in stages:
        for submodule in stage.modules():
            if not hasattr(submodule, "graph"):
                continue
            for node in _graph(submodule).nodes:
                if str(node.target).startswith(_RECURRENT_OPS):
                    raise ConfigError(
                        "the module cannot be cut: a recurrent layer (nn.LSTM, nn.GRU, "
                        "nn.RNN) is captured for one size of batch only; choose a method that trains the module uncut"
                    )


def _graph(stage: nn.Module) -> Any:
    return stage.graph


def _check_weights(full_module: nn.Module, stages: list[nn.Module], cut_description: str) -> None:
    """Raise `ConfigError` unless each parameter has one name and belongs to exactly one stage."""
    names_by_stage = [{name for name, _ in stage.named_parameters()} for stage in stages]
    all_names = {name for name, _ in full_module.named_parameters(remove_duplicate=False)}
    if len(names_by_stage) == 2:
        shared_names = sorted(set.intersection(*names_by_stage))
    else:
        shared_names = sorted(name for name in all_names if sum(name in names for names in names_by_stage) > 1)
    if shared_names:
        raise ConfigError(f"the module cannot be cut before {cut_description}: {shared_names[0]} is used on both sides")
    # By default `named_parameters` lists a tensor only once, so the names that it omits are those of tied weights.
    tied = {name for name, _ in full_module.named_parameters()} ^ all_names
    if tied:
        raise ConfigError(f"the module cannot be cut: {min(tied)} is another name of a weight (tied weights)")
    if unused := sorted(all_names - set.union(*names_by_stage)):
        raise ConfigError(f"the module cannot be cut: forward does not use {unused[0]}; remove it from the module")


def _check_results(full_module: nn.Module, stages: list[nn.Module], input_shape: Shape, cut_description: str) -> None:
    """Raise `ConfigError` unless the stages, run in order, give the output of the full module."""
    for size in PROBE_BATCH_SIZES:
        x = probe_examples(full_module, input_shape, size)
        outputs = []
        for parts in ([full_module], stages):
            with torch.no_grad(), torch.random.fork_rng(devices=[]):
                torch.manual_seed(0)
                value = x
                try:
                    for part in parts:
                        value = part(value)
                except Exception as error:
                    raise ConfigError(
                        f"the module cannot be cut before {cut_description}: with a batch of {size} it fails: {error}"
                    ) from None
            outputs.append(value)
        expected, actual = outputs
        if expected.shape != actual.shape or not torch.allclose(expected, actual, rtol=1e-4, atol=1e-5):
            raise ConfigError(
                f"the module cannot be cut before {cut_description}: "
                f"with a batch of {size} its parts give another result than the whole"
            )


def _check_batch_independence(module: nn.Module, input_shape: Shape) -> None:
    """Raise `ConfigError` if an example's output depends on its batch, or if a forward pass changes a buffer."""
    module_copy = copy.deepcopy(module)
    initial_buffers = {name: buffer.clone() for name, buffer in module_copy.named_buffers()}
    x = probe_examples(module, input_shape, max(PROBE_BATCH_SIZES))
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        module_copy.train()(x)
        changed = next(
            (name for name, buffer in module_copy.named_buffers() if not torch.equal(buffer, initial_buffers[name])),
            None,
        )
        if changed:
            raise ConfigError(
                f"the module cannot be cut: training changes its buffer {changed}, "
                "so parts of a batch would give other statistics; use GroupNorm or LayerNorm in the place of BatchNorm"
            )
        module_copy.eval()
        subset_size = min(PROBE_BATCH_SIZES)
        output_in_batch = module_copy(x)[:subset_size]
        output_alone = module_copy(x[:subset_size])
        if not torch.allclose(output_in_batch, output_alone, rtol=1e-4, atol=1e-5, equal_nan=True):
            raise ConfigError(
                "the module cannot be cut: what it gives for an example depends on the other examples of the batch"
            )


# -- helpers -------------------------------------------------------------------------------


def _recording_hook(used_blocks: list[str], name: str) -> Callable[[nn.Module, Any], None]:
    def record_use(module: nn.Module, inputs: Any) -> None:
        used_blocks.append(name)

    return record_use


def _dtype(module: nn.Module) -> torch.dtype:
    return next((parameter.dtype for parameter in module.parameters()), torch.float32)


def probe_examples(module: nn.Module, input_shape: Shape, size: int) -> Tensor:
    """Return a fixed random batch of shape (size, *input_shape). A module that takes integers gets zeros and ones."""
    generator = torch.Generator().manual_seed(size)
    values = torch.randn(size, *input_shape, dtype=torch.float64, generator=generator)
    return (values.gt(0) if takes_integer_inputs(module) else values).to(_dtype(module))


def _count_flops(module: nn.Module, input_shape: Shape) -> int:
    """Count the FLOPs of the forward pass of one example."""
    from torch.utils.flop_counter import FlopCounterMode

    with torch.no_grad(), torch.random.fork_rng(devices=[]), FlopCounterMode(display=False) as counter:
        module(probe_examples(module, input_shape, PROBE_BATCH_SIZES[0]))
    return int(counter.get_total_flops()) // PROBE_BATCH_SIZES[0]
