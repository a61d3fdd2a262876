"""Work out the shapes of a joint model, for vertical learning over several data sources.

The sources, such as cameras, see the same examples. Each has a slot and a view, which is the job's setting of what that
source sees of an example. Each source runs the first blocks, called its branch. The branches' features are joined, and
the shared blocks run on the result.

A `ModelSpec` describes a built-in model by its `blocks`. For a custom module (a user's `nn.Module`) it names a
`factory` instead, and its field `told` holds the blocks' shapes and costs as measured with torch. This module does not
import torch, and `joint.py` builds the modules.
"""

from __future__ import annotations

from collections.abc import Callable
from math import prod
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.data.known import known_shape
from fog_learning.job.sections import JobFile
from fog_learning.job.views import View
from fog_learning.models import resolve_model
from fog_learning.models.layers import Shape
from fog_learning.models.spec import ModelSpec

OutlineFunction = Callable[[ModelSpec], ModelSpec]
"""A function that adds a custom module's outline, the names and shapes of its blocks (`told`), using torch."""


def check_no_side_heads(spec: ModelSpec) -> None:
    """Raise `ConfigError` if the model has side heads, which are extra classifiers on inner blocks for early exit."""
    if spec.exits:
        raise ConfigError(
            f"model {spec.name} has side heads, which cannot be trained over several sources; remove model.exits"
        )


def source_input_shape(job: JobFile, spec: ModelSpec, slot: int) -> Shape | None:
    """Return the shape of an example as a slot's source sees it, or None if only the data can tell.

    `spec` is the job's model. A view may select some `channels` of each example, and may name a `model` of its own.
    """
    view = job.data.view(slot)
    if declared_shape := view.model.get("input_shape"):
        return tuple(declared_shape)
    if (known := known_shape(job.data.for_slot(slot).name, view=view)) is not None:
        example_shape, _ = known
        return example_shape
    if view.channels:
        return (len(view.channels), *spec.input_shape[1:])
    # This source sees full examples. The model is sized for those of `default_view_slot`, so its input shape is that
    # of a full example only if that slot's view selects no channels.
    return spec.input_shape if not job.data.view(job.data.default_view_slot).channels else None


def branch_spec(view: View, model: dict[str, Any], spec: ModelSpec, shape: Shape, first_shared_block: int) -> ModelSpec:
    """Return the spec of the blocks that run on one source.

    A custom module keeps the measured blocks (`told`) of `spec` until `JointSpec.with_branch_outlines` corrects them.

    Args:
        view: The source's view. If it names a model, the branch is all of that model but its last block.
        model: The job's `model` section.
        spec: The spec made from that section.
        shape: The shape of an example as the source sees it.
        first_shared_block: The index of the first block that does not run on the sources.

    Raises:
        ConfigError: The model does not fit the shape.
    """
    if spec.factory and not view.model:
        return replace(spec, input_shape=shape, told=spec.told[:first_shared_block])
    source_model = view.model or model
    if source_model is not model or shape != spec.input_shape:
        settings = {key: value for key, value in source_model.items() if key not in ("input_shape", "classes")}
        spec = resolve_model(settings, shape, spec.classes)
    if spec.factory:
        raise ConfigError(f"model {spec.factory} is a custom module, which only the job's section `model` can name")
    check_no_side_heads(spec)
    blocks = spec.blocks[:-1] if view.model else spec.blocks[:first_shared_block]
    if not blocks:
        raise ConfigError(
            f"model {spec.name} has {', '.join(spec.block_names)}: "
            "none of them would run on its source, which runs all but the last"
        )
    return replace(spec, blocks=blocks)


class JointSpec(Struct, frozen=True):
    """A joint model over a job's sources. A source's slot is its index in `branches`."""

    branches: tuple[ModelSpec, ...]
    """The blocks of each source, on its examples."""
    full_model: ModelSpec = field(name="whole")
    """The job's model, whose blocks from `first_shared_block` on are shared."""
    first_shared_block: int = field(name="first")
    junction: bool
    """Whether a fully connected junction layer joins the features. If not, they are concatenated."""

    def with_branch_outlines(self, outline: OutlineFunction) -> JointSpec:
        """Return a copy in which the branches of a custom module have their blocks measured for their source's shape.

        Raises:
            ConfigError: The module has different blocks for different shapes.
        """
        spec_by_shape = {
            shape: self.full_model
            if shape == self.full_model.input_shape
            else outline(replace(self.full_model, input_shape=shape))
            for shape in dict.fromkeys(branch.input_shape for branch in self.branches if branch.factory)
        }
        mismatches = (spec for spec in spec_by_shape.values() if spec.block_names != self.full_model.block_names)
        if mismatch := next(mismatches, None):
            raise ConfigError(
                f"model {mismatch.name} has the blocks {', '.join(mismatch.block_names)} for examples "
                f"of shape {mismatch.input_shape}, and {', '.join(self.full_model.block_names)} for "
                f"{self.full_model.input_shape}; it needs the same blocks for all sources"
            )
        branches = (
            replace(branch, told=spec_by_shape[branch.input_shape].told[: self.first_shared_block])
            if branch.factory
            else branch
            for branch in self.branches
        )
        return replace(self, branches=tuple(branches))

    @property
    def feature_shapes(self) -> tuple[Shape, ...]:
        """The shape of one example's features, for each source."""
        return tuple(spec.shape_before(len(spec.block_names)) for spec in self.branches)

    @property
    def shared(self) -> ModelSpec:
        """The spec of the shared blocks. Raises `ConfigError` if the features cannot be concatenated."""
        shape = self.full_model.shape_before(self.first_shared_block)
        features = self.feature_shapes
        if not self.junction:
            if len({feature_shape[1:] for feature_shape in features}) > 1:
                shapes_text = " and ".join(dict.fromkeys(map(str, features)))
                raise ConfigError(
                    f"the sources have features of shape {shapes_text}, which cannot be concatenated; "
                    "join them after the last convolution"
                )
            shape = (sum(feature_shape[0] for feature_shape in features), *shape[1:])
        measured_blocks = self.full_model.told[self.first_shared_block :]
        if measured_blocks and not self.junction:
            # Concatenation widens the first shared layer. Estimate its block as if it were only that layer.
            factor = shape[0] / self.full_model.shape_before(self.first_shared_block)[0]
            first, *rest = measured_blocks
            measured_blocks = (
                replace(first, parameters=round(first.parameters * factor), flops=round(first.flops * factor)),
                *rest,
            )
        return replace(
            self.full_model,
            input_shape=shape,
            blocks=self.full_model.blocks[self.first_shared_block :],
            told=measured_blocks,
        )

    def check(self, init: str) -> None:
        """Raise `ConfigError` if the features cannot be joined.

        `init` says how the junction layer is initialised, and is empty if there is no such layer. "average" and "first"
        pass features through, so these must have the size of the shared blocks' input.
        """
        size = prod(self.shared.input_shape)
        for slot, width in enumerate(map(prod, self.feature_shapes)):
            if init in ("average", "first") and width != size:
                raise ConfigError(
                    f"method.junction.init: {init} needs features of {size} values from each source, "
                    f"slot {slot} has {width}; use random"
                )

    def parameter_shapes(self) -> dict[str, Shape]:
        """Return the parameter shapes by their names in the job's result.

        Raises:
            ConfigError: `first_shared_block` is out of range, or the model is a custom module.
        """
        shapes = {
            f"branches.{slot}.{name}": shape
            for slot, spec in enumerate(self.branches)
            for name, shape in spec.parameter_shapes().items()
        }
        shared = self.shared
        if self.junction:
            size = prod(shared.input_shape)
            # The junction's weight matrix is stored in parts: for each source, the columns that its features multiply.
            shapes |= {
                f"junction.columns.{slot}": (size, prod(shape)) for slot, shape in enumerate(self.feature_shapes)
            }
            shapes["junction.bias"] = (size,)
        return shapes | shared.parameter_shapes()
