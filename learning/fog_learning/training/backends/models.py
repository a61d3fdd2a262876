"""Builds the torch model of a training job on one node: its spec (architecture), its modules and its initial weights.

The ops get their modules from here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from fog_common.buffers import is_large, record_bytes_read
from fog_common.errors import OpError
from fog_common.system.heap import allocate_recycled, return_freed_memory
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import ARRAY_TYPES, Arrays
from fog_learning.core.method import AUTO
from fog_learning.core.registry import method_of
from fog_learning.core.torch_weights import DTYPE_NAMES, Weights, as_arrays, as_weights
from fog_learning.data.random_streams import stream
from fog_learning.data.tables.columns import encoding_changes_shape
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.models.build import build_deferred, build_module, build_stand_in, keep_segment
from fog_learning.models.custom_checks import takes_integer_inputs
from fog_learning.models.frozen import frozen_names, is_bitwise_equal, trainable_names
from fog_learning.models.layers import Shape
from fog_learning.models.module_blocks import nested_blocks
from fog_learning.models.module_effects import tensor_aliases
from fog_learning.models.module_outline import ModuleOutline, outline_module
from fog_learning.models.pretrained.specs import is_full_pretrained_network, with_weight_files
from fog_learning.models.sources import branch_spec, source_input_shape
from fog_learning.training.backends.base_weights import load_weights, merge_stored_weights
from fog_learning.training.backends.dense import DenseNetwork
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.frozen import NO_FROZEN_BASE, FrozenBase, frozen_base, may_have_frozen_base
from fog_learning.training.backends.model_outline import encoded_spec, model_spec


class ModuleTensors(NamedTuple):
    """References to the tensors of one module."""

    state: dict[str, Tensor]
    """All tensors, detached but sharing the module's memory."""
    trainable: dict[str, Tensor]
    """The parameters that get gradients."""
    dense: DenseNetwork | None = None
    """The autograd-free fast path for cross-entropy gradients, if the module supports it."""


class CutModule(NamedTuple):
    """What a node knows of a custom module that the job cuts, without holding its weights."""

    outline: ModuleOutline
    tensor_types: dict[str, tuple[torch.dtype, Shape]]
    """The dtype and shape of each tensor in its `state_dict`."""
    takes_integers: bool
    aliases: dict[str, str]
    """The first name of each tensor that has several, by each of the others."""


class Models:
    """Builds and caches a job's torch modules, and copies weights into and out of them.

    A model is a sequence of named blocks, and there is one module for each range of blocks in use. Modules are reused
    between ops, so each op loads its weights first and copies the result out afterwards.

    Args:
        shape_of_slot: Returns the input shape and class count of a slot, for a job that does not state them. It raises
            DataError if the node lacks the data.
        allow_models: The factories and modules that `model.import` may name on this node.
        weight_files: The paths of this node's weights files by name, from `weights:` in the agent's configuration.
        env: The environment, from which FOGLEARN_DATA is read.
    """

    def __init__(
        self,
        job: JobFile,
        device: Device,
        shape_of_slot: Callable[[int], tuple[Shape, int]],
        allow_models: Sequence[str] = (),
        weight_files: Mapping[str, str] | None = None,
        env: Mapping[str, str] | None = None,
    ) -> None:
        self._job = job
        self._device = device
        self._shape_of_slot = shape_of_slot
        self._allow_models = tuple(allow_models)
        self._weight_files = dict(weight_files or {})
        self._env = env or {}
        self._spec: ModelSpec | None = None
        self._widened_inputs: Inputs | None = None
        """The input description for which `widen_for_inputs` has resized the model, if any."""
        self._modules: dict[tuple[int, int | None], nn.Module] = {}
        self._tensors: dict[nn.Module, ModuleTensors] = {}
        self._initial_weights: Weights | None = None
        self._cut_module: CutModule | None = None
        self._untrained: frozenset[str] = frozenset()
        self._dtypes: dict[str, torch.dtype] = {}
        self._names_in_file: frozenset[str] = frozenset()
        """Names of the tensors in the `model.weights` file."""
        self._frozen_sizes: dict[str, int] = {}
        """The number of values in each frozen parameter. A tied parameter is listed once."""
        self.omitted_names: frozenset[str] = frozenset()
        """Names of the frozen tensors that are left out of the weights that this job sends and checkpoints."""
        self.weights_file_digest = ""
        """The digest of the `model.weights` file. It is empty without that key, and until the file is loaded."""

    @property
    def spec(self) -> ModelSpec:
        """The spec of the job's model.

        If nodes see different features of each example (`data.views`), it is sized for the default view. Raises
        ConfigError if the model is invalid, or Refused if this node does not allow it.
        """
        if self._spec is None:
            raw_spec = model_spec(self._job, self._shape_of_slot, self._allow_models)
            self._spec = with_weight_files(encoded_spec(self._job, raw_spec, self._widened_inputs), self._weight_files)
        return self._spec

    def branch_spec(self, slot: int, first: int) -> ModelSpec:
        """Return the spec of one slot's own first layers in vertical federated learning, which are called its branch.

        `first` is the index of the first block that all slots share.

        Raises:
            DataError: Only the data can give the input shape, and this node does not have it.
        """
        shape = source_input_shape(self._job, self.spec, slot)
        return branch_spec(
            self._job.data.view(slot), self._job.model, self.spec, shape or self._shape_of_slot(slot)[0], first
        )

    @property
    def block_names(self) -> tuple[str, ...]:
        """The block names in forward order. It raises ConfigError if a custom module cannot be cut at all."""
        return self.cut_module.outline.blocks if self.spec.factory else self.spec.block_names

    @property
    def is_cut_module(self) -> bool:
        """Whether the model is a custom module that the job cuts."""
        return bool(self.spec.factory) and method_of(self._job).segments is not None

    @property
    def cut_module(self) -> CutModule:
        if self._cut_module is None:
            spec, method = self.spec, self._job.method
            module, _ = build_deferred(spec, self._job.seed, self._device.dtype)
            aliases = tensor_aliases(module)
            if is_full_pretrained_network(spec):  # running it would read all of its file
                module = self.build_stand_in()
            named = [value for value in tree_leaves(method) if isinstance(value, str)]
            # `auto` cuts a user's module at names, so it can have finer blocks than those that a number counts.
            is_counted = method.get("cut") != AUTO or method.get("u_shaped") or is_pretrained(self._job.model)
            blocks = tuple(method.get("blocks", ())) or nested_blocks(module, named, fine=not is_counted)
            outline = outline_module(module, spec.input_shape, blocks)
            types = {name: (tensor.dtype, tuple(tensor.shape)) for name, tensor in self._describe(module).items()}
            self._cut_module = CutModule(outline, types, takes_integer_inputs(module), aliases)
        return self._cut_module

    @property
    def statistics(self) -> frozenset[str]:
        """Names of the buffers of a cut module that training changes. They travel with its weights."""
        return self.cut_module.outline.statistics if self.is_cut_module else frozenset()

    @property
    def mixing_layer(self) -> str:
        """A layer of a cut module that mixes the rows of a batch in training, so that batches must stay whole, or ''."""
        return next(filter(None, self.cut_module.outline.mixing), "") if self.is_cut_module else ""

    def changing_names(self, first: int, last: int) -> set[str]:
        """Return the names of the trained parameters and the statistics of the blocks `first` to `last - 1`."""
        if not self.spec.factory:
            blocks = self.spec.block_names[first:last]
            return {name for name in self.spec.parameter_shapes() if name.partition(".")[0] in blocks}
        names = self.cut_module.outline.tensor_names(first, last) & self.cut_module.tensor_types.keys()
        return set(names - (self.untrained - self.statistics))

    def build_module(self, first: int = 0, last: int | None = None) -> nn.Module:
        """Build a new module of the blocks `first` to `last - 1` on the CPU, initialised from the job's seed."""
        seed, dtype = self._job.seed, self._device.dtype
        if not self.spec.factory or (first, last) == (0, None):
            return build_module(self.spec, first, last, seed, dtype)
        outline = self.cut_module.outline
        segment = keep_segment(*build_deferred(self.spec, seed, dtype), outline, first, last)
        state = segment.state_dict()
        for name, tensor in self._from_weights_file(state).items():
            state[name].copy_(tensor)
        return segment

    def build_stand_in(self) -> nn.Module:
        return build_stand_in(self.spec, self._job.seed, self._device.dtype)

    def module(self, first: int = 0, last: int | None = None) -> nn.Module:
        """Return the cached module of the blocks `first` to `last - 1`, on the device. Load weights before using it."""
        if (first, last) not in self._modules:
            self._modules[first, last] = self.build_module(first, last).to(self._device.torch_device)
        return self._modules[first, last]

    def initial_weights(self) -> Weights:
        """Return the full model's initial weights: those in `model.weights`, and the rest from the job's seed."""
        if self._initial_weights is None:
            state = self._describe(self.build_module())
            if name := self._job.model.get("weights"):
                stored = load_weights(name, self._weight_files, self._env)
                merged = merge_stored_weights(name, stored, as_arrays(state), self.spec.name, self._untrained)
                self._initial_weights = as_weights(merged)
                self.weights_file_digest = stored.digest
                self._names_in_file = frozenset(stored.arrays)
            else:
                # Here `frozen` means read-only, and has nothing to do with frozen parameters.
                self._initial_weights = Weights({name: tensor.detach() for name, tensor in state.items()}, frozen=True)
        return self._initial_weights

    def initial_tensors(self, names: Collection[str]) -> dict[str, Tensor]:
        """Return those of the initial weights that have these names, without building the others."""
        tensors: dict[str, Tensor] = {}
        if self.spec.factory and names:
            module, deferred = build_deferred(self.spec, self._job.seed, self._device.dtype)
            tensors = {name: tensor for name, tensor in module.state_dict().items() if name in names}
            deferred.materialise(tensors.values())
        for index, block in enumerate(self.spec.blocks):
            if any(name.startswith(f"{block.name}.") for name in names):
                tensors |= self.build_module(index, index + 1).state_dict()
        tensors = {name: tensor for name, tensor in tensors.items() if name in names}
        return tensors | self._from_weights_file(tensors)

    def _from_weights_file(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the values that `model.weights` has for these tensors. The rest of the file stays on the disk."""
        if not (name := self._job.model.get("weights")):
            return {}
        known = self.cut_module.tensor_types if self.spec.factory else self.spec.parameter_shapes()
        aliases = self.cut_module.aliases if self.spec.factory else {}
        wanted = {key: tensors[first] for key in known if (first := aliases.get(key, key)) in tensors}
        stored = load_weights(name, self._weight_files, self._env, skip=known.keys() - wanted.keys())
        self.weights_file_digest = stored.digest
        if not stored.arrays:
            return {}
        state = as_arrays({key: tensor for key, tensor in wanted.items() if key in stored.arrays})
        merged = as_weights(merge_stored_weights(name, stored, state, self.spec.name, self.untrained))
        return {aliases.get(key, key): tensor for key, tensor in merged.items()}

    def _describe(self, module: nn.Module) -> dict[str, Tensor]:
        """Record which tensors the whole module has, and return them."""
        state: dict[str, Tensor] = module.state_dict()
        self._dtypes = {name: tensor.dtype for name, tensor in state.items()}
        self._untrained = frozenset(state) - trainable_names(module)
        self._frozen_sizes = {
            name: parameter.numel() for name, parameter in module.named_parameters() if not parameter.requires_grad
        }
        return state

    def _describe_custom_module(self) -> None:
        if self.spec.factory and not self._dtypes:
            _ = self.cut_module if self.is_cut_module else self.initial_weights()

    def release_initial_weights(self) -> None:
        """Free the initial weights if they are large. They are rebuilt on demand.

        A job with a frozen base keeps them, because it needs them in every round.
        """
        if (
            self._initial_weights is not None
            and is_large(self._initial_weights.size_bytes)
            and self.frozen_base is NO_FROZEN_BASE
        ):
            self._initial_weights = None
            return_freed_memory()

    def dtype_of(self, name: str) -> torch.dtype:
        """Return the dtype of one of the model's tensors, or the job's dtype for any other name."""
        self._describe_custom_module()
        return self._dtypes.get(name, self._device.dtype)

    def load_named_weights(self, name: str) -> Weights:
        """Return the initial weights, overridden by the local weights file of that name.

        Raises:
            ConfigError: The file is missing or does not fit the model.
        """
        stored = load_weights(name, self._weight_files, self._env)
        return as_weights(
            merge_stored_weights(name, stored, as_arrays(self.initial_weights()), self.spec.name, self._untrained)
        )

    @property
    def untrained(self) -> frozenset[str]:
        """Names of the tensors that no optimiser changes: buffers (such as running means) and frozen parameters."""
        self._describe_custom_module()
        return self._untrained

    def frozen_names(self) -> frozenset[str]:
        """Find the tensors that training never changes; a module without frozen parameters has none."""
        initial = self.initial_weights()
        return frozen_names(self.build_module(), self.spec.input_shape, initial) if self._frozen_sizes else frozenset()

    @cached_property
    def frozen_base(self) -> FrozenBase:
        """The frozen tensors that this job can leave out of its weights.

        Tensors that come from neither the seed nor the weights file are excluded, because a restart would lose them.
        """
        if not may_have_frozen_base(self._job):
            return NO_FROZEN_BASE
        initial = self.initial_weights()
        if not self._frozen_sizes:
            return NO_FROZEN_BASE
        module = self.build_module()
        reproducible_names = self._names_in_file | {
            name for name, tensor in module.state_dict().items() if is_bitwise_equal(tensor, initial[name])
        }
        return frozen_base(
            self._job, as_arrays(initial), reproducible_names & frozen_names(module, self.spec.input_shape, initial)
        )

    def count_parameters(self, frozen: Collection[str]) -> int:
        """Count the values in the frozen parameters with these names."""
        return sum(size for name, size in self._frozen_sizes.items() if name in frozen)

    def apply_inputs(self, inputs: Inputs) -> None:
        """Leave the frozen base out of all weights from now on, if `inputs.frozen` equals the base's digest.

        `inputs` is the description of the model's inputs on which all nodes agree when the job begins.
        """
        self.omitted_names = self.frozen_base.omitted_names(inputs) if inputs.frozen else frozenset()

    def widen_for_inputs(self, inputs: Inputs) -> None:
        """Resize the model if encoding a table's columns, such as categories, changes the width of an example.

        Until the job begins, the model is sized for the raw columns.
        """
        if encoding_changes_shape(inputs) and self._widened_inputs is None:
            self._widened_inputs = inputs
            self._spec = None
            self._initial_weights = None
            self._cut_module = None
            self._modules = {}
            self._tensors = {}

    def tensors(self, module: nn.Module) -> ModuleTensors:
        """Return a module's tensors. Only built-in modules are cached, as a custom one may replace its tensors."""
        if (tensors := self._tensors.get(module)) is None:
            state = module.state_dict()
            trainable = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
            tensors = ModuleTensors(state, trainable)
            if not self.spec.factory and module in self._modules.values():
                tensors = self._tensors[module] = tensors._replace(dense=DenseNetwork.from_module(module))
        return tensors

    def training_module(self) -> nn.Module:
        """Return the module of the full model, in training mode."""
        module = self.module()
        return module if module.training and not self.spec.factory else module.train()

    def load(self, module: nn.Module, *weight_overlays: Mapping[str, Tensor] | None) -> None:
        """Copy weights into a module. Later mappings override earlier ones, and initial weights fill any gaps.

        Raises:
            OpError: A name is unknown or a shape differs. The module is then unchanged.
        """
        state = self.tensors(module).state
        merged: dict[str, Tensor] = {}
        for weights in weight_overlays:
            for name, tensor in (weights or {}).items():
                if name not in state:
                    raise OpError(
                        f"weights hold {name!r}, which model {self.spec.name} does not have; "
                        "do the nodes have different models?"
                    )
                if tensor.shape != state[name].shape:
                    raise OpError(
                        f"weights {name!r} have shape {tuple(tensor.shape)}, "
                        f"model {self.spec.name} needs {tuple(state[name].shape)}"
                    )
                merged[name] = tensor
        with torch.no_grad():
            for name, tensor in state.items():
                tensor.copy_(merged[name] if name in merged else self.initial_weights()[name])
                record_bytes_read(tensor.nbytes)  # lets the pages of a memory-mapped source be released

    def weights_of(self, module: nn.Module, packed: bool = False) -> Weights:
        """Copy a module's tensors to contiguous CPU memory, which the ops that sum weights require.

        The tensors in `omitted_names` are left out while they stay frozen. With `packed`, large weights are allocated
        inside one serialised buffer, so that sending them needs no copy. The caller must then not add or remove a
        tensor.

        Raises:
            OpError: A frozen tensor has changed, and the job does not allow that.
        """
        weights = Weights()
        tensors = self.tensors(module)
        left_out = self.omitted_names - self._unfrozen_names(tensors)
        state = {name: tensor for name, tensor in tensors.state.items() if name not in left_out}
        if packed and is_large(sum(tensor.nbytes for tensor in state.values())):
            return_freed_memory()  # the memory that the gradients used
            dtypes_and_shapes = {
                name: (ARRAY_TYPES[DTYPE_NAMES[tensor.dtype]], tuple(tensor.shape)) for name, tensor in state.items()
            }
            weights = as_weights(Arrays.packed(dtypes_and_shapes, allocate_recycled))
        for name, tensor in state.items():
            if name in weights:
                weights[name].copy_(tensor)
            else:
                weights[name] = tensor.to("cpu", copy=True, memory_format=torch.contiguous_format)
        return weights

    def _unfrozen_names(self, tensors: ModuleTensors) -> set[str]:
        """Return those of `omitted_names` that now get gradients, or differ from their initial values."""
        omitted = {name: tensor for name, tensor in tensors.state.items() if name in self.omitted_names}
        unfrozen = {
            name
            for name, tensor in omitted.items()
            if name in tensors.trainable or not is_bitwise_equal(tensor.cpu(), self.initial_weights()[name])
        }
        if unfrozen and not self.frozen_base.may_change:
            raise OpError(
                f"training changed {min(unfrozen)}, which was frozen when the job began; "
                "with secure aggregation or privacy.dp, that needs `send_frozen: true` under `model`"
            )
        return unfrozen

    def with_unfrozen(self, weights: Mapping[str, Tensor], names: Collection[str]) -> dict[str, Tensor]:
        """Return the weights, plus the initial values of any tensors in `names` that were omitted as frozen."""
        missing = self.frozen_base.missing_tensors(weights, self.omitted_names.intersection(names))
        return {**weights, **as_weights(missing)}

    def seed_module_rng(self, *stream_key: int | str) -> None:
        """Seed a custom module's random numbers, such as dropout, from the job's seed and `stream_key`.

        The key is (purpose, slot, step), so a step that is repeated after restoring a checkpoint gives the same result.
        Built-in models draw no random numbers.
        """
        if self.spec.factory:
            purpose, *position = stream_key
            seeded_generator = stream(purpose, self._job.seed, *position)
            # For each kind of accelerator, `torch.manual_seed` formats a stack trace.
            seed = torch.default_generator.manual_seed if self._device.torch_device.type == "cpu" else torch.manual_seed
            seed(int(seeded_generator.randint(2**31)))
