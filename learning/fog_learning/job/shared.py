"""The key `data.shared`: rows on which all nodes train."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct


class SharedData(Struct, frozen=True, forbid_unknown_fields=True):
    """Each node gives a part of its rows, which all others may train on, too (Zhao et al. 2018; fog learning, III-B 3)."""

    part: Annotated[float, Meta(gt=0, le=1)] = 0.05
    """The fraction of each node's training examples that is shared, with the classes in the same proportions as on that node."""
    to: Literal["all", "lacking"] = "all"
    """With `all`, every node receives all shared examples. With `lacking`, a node receives only the classes of which it has few."""
    most_mb: Annotated[float, Meta(gt=0, le=1e6)] = 100.0
    """The largest total size of the shared examples, in MB. If necessary, each node shares fewer."""
