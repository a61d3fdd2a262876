"""What a worker finds out about its data and its model while it prepares a job."""

from __future__ import annotations

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.wire.types import Dims, Names, NonNegativeInt, ShortStr, Text, Texts


class ClassSet(Struct, frozen=True):
    """Meaning of the labels of a worker's data. Nodes of one job must agree, or one output would stand for two things."""

    output_count: NonNegativeInt = field(name="outputs")
    """Of the model, on this node."""
    label_count: NonNegativeInt = field(name="labels")
    """Labels are 0 to labels - 1."""
    digest: ShortStr = ""
    """Of the names in their order; '' = labels are plain numbers."""
    names: Names = ()
    """The first few, for a person."""
    notes: Texts = ()
    """Sentences for a person about data that was read otherwise than it may seem; the job's log has each of them once. Told until the
    worker's tasks are live."""
    public_data_digest: ShortStr | UnsetType = field(default=UNSET, name="public")
    """Digest of the rows of `data.public`."""


class BlockReport(Struct, frozen=True):
    """Shapes and costs of a block of a user's own module, per example, as torch measures them."""

    name: Text
    input_shape: Dims
    output_shape: Dims
    """() where no cut behind it is possible."""
    parameters: NonNegativeInt
    flops: NonNegativeInt
    """Of a forward pass."""
    frozen_parameters: NonNegativeInt | UnsetType = field(default=UNSET, name="frozen")
    """Those of the parameters that need not travel."""
