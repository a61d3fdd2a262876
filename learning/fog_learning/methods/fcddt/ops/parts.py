"""The parts into which `fcddt` cuts a model: their modules, and who owns which tensor. Imports torch.

Part 0 is the front, part 1 the trunk, the stages follow, and TAIL is the last.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from functools import cached_property
from itertools import pairwise
from math import prod
from typing import Final
from weakref import WeakKeyDictionary, proxy

from torch import Tensor, nn

from fog_common.runtime.machine import Metrics
from fog_common.system.heap import return_freed_memory
from fog_learning.core.costs.segments import flops_per_weight, replica_copies, state_copies
from fog_learning.core.costs.traffic import row_bytes
from fog_learning.core.torch_weights import Weights
from fog_learning.job.pretrained import is_pretrained
from fog_learning.methods.fcddt.plan import Plan, cut_points
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.segments import leaf_parameters
from fog_learning.validation.job_reader import resolve_method

TAIL: Final = -1


class Parts:
    """A node builds only the modules of its own parts. Raises ConfigError if the model cannot be cut there."""

    def __init__(self, backend: TensorBackend) -> None:
        plan, models = resolve_method(backend.job)[1], backend.models
        assert isinstance(plan, Plan)
        self._backend: TensorBackend = proxy(backend)
        self._modules: dict[int, nn.Module] = {}
        self.plan = plan
        self.blocks = list(pairwise((0, *cut_points(plan, models.block_names), len(models.block_names))))
        """The first block of each part, and the first after it."""
        self.last = len(plan.cuts)
        """The last part before the tail."""
        self.used = [models.changing_names(*blocks) for blocks in self.blocks]
        """The tensors that each part's ops are given."""
        is_front_given = plan.is_front_frozen and is_pretrained(backend.job.model)
        front_mixes = models.spec.factory and any(models.cut_module.outline.mixing[: self.blocks[0][1]])
        self.is_front_evaluating = is_front_given or (plan.is_front_frozen and bool(front_mixes))
        if is_front_given:
            self.used[0] = set()
        local = self.used[0] | self.used[TAIL]
        uses = Counter(name for names in self.used[1:TAIL] for name in names)
        tied = {name for name, count in uses.items() if count > 1}
        self.tied_to_front = sorted(local & uses.keys())
        self.owned = [local, (self.used[1] | tied) - local, *(names - tied - local for names in self.used[2:TAIL])]
        """The tensors that each part's optimiser steps. The trunk keeps those of the fronts too."""

    def borrowed(self, part: int) -> set[str]:
        return self.used[part] - self.owned[part]

    def module(self, part: int) -> nn.Module:
        """Return the part's module, in training mode."""
        if (module := self._modules.get(part)) is None:
            module = self._backend.models.build_module(*self.blocks[part])
            for name in self.used[part] & dict(module.named_parameters()).keys():  # every op brings its values
                parameter = module.get_parameter(name)
                parameter.data = parameter.new_zeros(()).expand(parameter.shape)
            self._modules[part] = module.to(self._backend.device)
            return_freed_memory()
        return module if module.training else module.train()

    def parameters(self, part: int, inputs: Mapping[str, Weights], grad: bool = True) -> dict[str, Tensor]:
        """Take the part's tensors from an op's inputs, as the leaves of a new graph."""
        if not self.used[part]:
            return {}
        weights = Weights({**inputs.get("local", {}), **inputs.get("trunk", {})})
        return leaf_parameters(self._backend, self.module(part), weights, grad)

    def initial_weights(self, *groups: Collection[str]) -> list[Weights]:
        tensors = self._backend.models.initial_tensors({name for names in groups for name in names})
        return [Weights({name: each.clone() for name, each in tensors.items() if name in names}) for names in groups]

    @cached_property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Those of all tensors of the whole model, in its order."""
        models = self._backend.models
        if not models.spec.factory:
            return dict(models.spec.parameter_shapes())
        return {name: shape for name, (_, shape) in models.cut_module.tensor_types.items()}

    @cached_property
    def aliases(self) -> Mapping[str, str]:
        return self._backend.models.cut_module.aliases if self._backend.models.spec.factory else {}

    @cached_property
    def constants(self) -> dict[str, Tensor]:
        """The tensors of the whole model that training does not change, and so no part owns."""
        return self._backend.models.initial_tensors(self.shapes.keys() - set(self.aliases).union(*self.owned))

    def facts(self) -> Metrics:
        """Return what the trunk's state machine needs to know of the model (see `Trunk` and `Chain`)."""
        job, models, plan = self._backend.job, self._backend.models, self.plan
        shape_before = models.cut_module.outline.shape_before if models.spec.factory else models.spec.shape_before
        cut_values = [prod(shape_before(first)) for first, _ in self.blocks[1 : self.last + 1]]
        value_bytes = self._backend.dtype.itemsize

        def size_bytes(*groups: set[str]) -> float:
            return float(value_bytes * sum(prod(self.shapes[name]) for names in groups for name in names))

        work = flops_per_weight(self._backend.blocks if models.spec.factory else models.spec.facts())
        pieces = plan.micro_batch_count(job.train.batch_size, max(1, self._backend.roster_size), max(cut_values), work)
        hops = [row_bytes(values, plan.wire, value_bytes) for values in cut_values]
        is_sole = plan.allows_sole_front(self._backend.roster_size, bool(self.tied_to_front))
        front_trips = state_copies(job) / plan.round_steps if is_sole else 2 / plan.sync_every
        front_bytes = 0.0 if plan.is_front_frozen else front_trips * size_bytes(self.owned[0])
        return {
            "sole_front": float(is_sole),
            "pieces": 1.0 if models.mixing_layer else float(pieces),
            "state_bytes": replica_copies(job) * size_bytes(*self.owned),
            "row_bytes": 2 * sum(hops) - plan.is_front_frozen * hops[0],
            "step_bytes": front_bytes + 2 * size_bytes(*map(self.borrowed, range(2, self.last + 1))),
            **{f"borrows{part}": 1.0 for part in range(1, self.last + 1) if self.borrowed(part)},
        }


_parts: WeakKeyDictionary[TensorBackend, Parts] = WeakKeyDictionary()


def parts_of(backend: TensorBackend) -> Parts:
    if backend not in _parts:
        _parts[backend] = Parts(backend)
    return _parts[backend]
