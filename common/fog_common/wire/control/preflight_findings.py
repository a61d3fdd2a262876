"""What a worker finds out about its data and its model in the preflight, its checks before a job starts.

It reports these findings to the coordinator, which compares the nodes' classes and decides where to split the model.
"""

from __future__ import annotations

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.wire.types import Dims, Names, NonNegativeInt, ShortStr, Text, Texts


class ClassSet(Struct, frozen=True):
    """The meaning of the labels in a worker's data.

    All nodes of a job must agree on it, or one output of the model would stand for two classes.
    """

    output_count: NonNegativeInt = field(name="outputs")
    """The number of outputs of the model on this node."""
    label_count: NonNegativeInt = field(name="labels")
    """The number of labels. They run from 0 to `label_count - 1`."""
    digest: ShortStr = ""
    """The digest of the class names in order. It is empty if the labels are plain numbers."""
    names: Names = ()
    """The first few class names, for display."""
    notes: Texts = ()
    """Notes for the user on data that was read differently than they might expect. The worker adds those that may
    leave the node, and repeats them in its reports until the job runs there.
    """
    public_data_digest: ShortStr | UnsetType = field(default=UNSET, name="public")
    """The digest of the rows of the public data set that the job's `data.public` names."""


class BlockReport(Struct, frozen=True):
    """The shapes and per-example costs of one block (a run of layers) of a custom model, as torch measures them."""

    name: Text
    input_shape: Dims
    output_shape: Dims
    """The shape of the block's output. It is empty if the model cannot be cut after this block."""
    parameters: NonNegativeInt
    flops: NonNegativeInt
    """The floating-point operations of a forward pass."""
    frozen_parameters: NonNegativeInt | UnsetType = field(default=UNSET, name="frozen")
    """How many of the parameters are frozen, and so need not be sent."""
    kept_values: NonNegativeInt | UnsetType = field(default=UNSET, name="kept")
    """How many values the block keeps for its backward pass. Only a model that is cut has this measured."""
    mixing: Text = ""
    """A layer of the block that mixes the rows of a batch in training, as BatchNorm does."""
    borrowed_parameters: NonNegativeInt = 0
    """The values of the tied weights that the block uses, and that count among an earlier block's `parameters`."""
    is_tied: bool = False
    """Whether a trained tensor is used on both sides of the cut after this block."""
    has_mask: bool = False
    """Whether a tensor without a gradient crosses that cut, which rules out a lossy codec."""
