"""The data sets of a fleet, as its nodes have announced them."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from fog_common.wire.data.contents import DatasetContents

DatasetKind = Literal["photos", "boxes", "table", "series", "sounds", "arrays", "unknown"]


class AnnouncedContents(Struct, frozen=True, kw_only=True):
    """What all nodes have announced about their data sets."""

    contents: dict[str, tuple[DatasetContents, ...]] = {}
    """The descriptions by node. A node that is still reading a data set has none of it."""
    recorded: dict[str, tuple[str, ...]] = {}
    """The names of the data sets that each node has recorded, or is recording."""


class DatasetCopy(Struct, frozen=True, kw_only=True):
    """A data set on one node."""

    node: str
    online: bool
    usable: bool = True
    """Whether jobs can read it, which they cannot until its first recording has ended."""
    contents: DatasetContents | None = None
    """What it holds, or null if the node has not said so yet."""
    recording_left_s: float | None = None
    """The time until its recording ends, or null if the node is not recording into it."""


class FleetDataset(Struct, frozen=True, kw_only=True):
    """A data set with all nodes that have one of its name."""

    name: str
    kind: DatasetKind
    """`boxes` are photos with boxes around objects, `series` a sensor's recorded readings, and `arrays` npz and idx
    files.
    """
    nodes: tuple[DatasetCopy, ...]
    examples: int | None = None
    """The sum over the nodes that say how many they have, or null if none does."""
    classes: int | None = None
    """The number of classes on all nodes, as far as they have announced them."""
    class_names: tuple[str, ...] = ()
    """The names that the nodes have announced, which are the first ten of each."""
    problems: tuple[str, ...] = ()
    """Why nodes cannot read it, each with the names of those nodes."""
    command: str = ""
    """The command for the next step."""


class DatasetList(Struct, frozen=True, kw_only=True):
    datasets: tuple[FleetDataset, ...] = ()
    """The data sets, sorted by name. The built-in ones are left out."""
