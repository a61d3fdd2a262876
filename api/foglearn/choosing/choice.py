"""What goes into the choice of a job, and what comes out."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, get_args

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.data.data_stats import DatasetSummary
from fog_common.wire.data.recordings import RecordedDataset
from fog_common.wire.text import format_list, printable
from fog_learning.job.model_traits import KMEANS, RIDGE, ModelTraits, traits_of
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.job.table_format import TableFormat

Task = Literal["classes", "numbers", "anomalies", "forecast", "boxes"]
TASKS: Final[tuple[Task, ...]] = get_args(Task)


class Answer(Struct, frozen=True, kw_only=True):
    """One possible answer to a question. Its `label` and `task` are the arguments with which to choose again."""

    text: str
    label: str = ""
    task: Task | Literal[""] = ""


class Question(Struct, frozen=True, kw_only=True):
    """Something that the data does not show, such as which column is the label."""

    text: str
    answers: tuple[Answer, ...]


class ChosenJob(Struct, frozen=True, kw_only=True):
    """The job for a data set, or else the question that must be answered first."""

    dataset: str
    nodes: tuple[str, ...] = ()
    """The nodes that will train. There are none for files of this machine, and for a built-in data set."""
    task: Task | Literal[""] = ""
    job: dict[str, Any] = {}
    """The keys of the job file. It is empty while there is a question."""
    yaml: str = ""
    """The same as the text of a job file."""
    reasons: tuple[str, ...] = ()
    """Sentences on what was chosen and why."""
    warnings: tuple[str, ...] = ()
    """Sentences on what may make the model poor."""
    question: Question | None = None


class Holding(Struct, frozen=True, kw_only=True):
    """What one node, or this machine, has of the data set, and what it can run."""

    node: str
    contents: DatasetContents
    recorded: RecordedDataset | None = None
    has_torch: bool = True
    has_onnx: bool = True
    budget: float | None = None
    """The limit on ε, if the data set has a privacy budget there."""


TableReader = Callable[[Sequence[str], str, TableFormat], dict[str, DatasetSummary]]
"""Takes nodes, a label and a format. Returns the summaries of the table from those nodes that give one."""


@dataclass
class Survey:
    """What is known of a data set. Nodes that cannot train are taken out of `holdings` along the way."""

    name: str
    title: str
    """How the user has written the data set, which may be a path."""
    holdings: list[Holding]
    read_table: TableReader
    is_local: bool = False
    """Whether the files are on this machine, and no fleet is involved."""
    is_built_in: bool = False
    left_out: dict[str, str] = field(default_factory=dict)
    """Why a node with the data set does not train, by node."""
    features: Sequence[str] = ()
    ignore: Sequence[str] = ()
    conditions: Sequence[str] = ()
    """The user's own `data.features`, `data.ignore` and `data.conditions`."""
    wants_baseline: bool | None = None
    """Whether the user's keys ask for the model `baseline`, or rule it out. It is None if they leave that open."""

    @property
    def is_recorded(self) -> bool:
        return all(holding.recorded is not None for holding in self.holdings)

    @property
    def nodes(self) -> list[str]:
        return [] if self.is_local or self.is_built_in else [holding.node for holding in self.holdings]

    @property
    def place(self) -> str:
        """The data set with its nodes, as the subject of a sentence."""
        return f"{self.title} on {format_list(self.nodes, 4)}" if self.nodes else self.title

    def leave_out(self, reason_of: Callable[[Holding], str | None]) -> None:
        """Take out each node for which there is a reason. Raise ConfigError with the reasons if none remains."""
        reasons = {holding.node: reason for holding in self.holdings if (reason := reason_of(holding))}
        self.left_out |= reasons
        self.holdings = [holding for holding in self.holdings if holding.node not in reasons]
        if self.holdings:
            return
        if self.is_local:
            raise ConfigError("; ".join(reasons.values()))
        raise ConfigError(f"no node can train on {self.title}: {'; '.join(self.left_out_lines())}")

    def left_out_lines(self) -> list[str]:
        from foglearn.datasets import by_reason

        return by_reason(self.left_out)


@dataclass
class Draft:
    """The parts of a job that depend on the kind of data, with the sentences that explain them."""

    task: Task
    model: dict[str, Any]
    finding: str
    """What the data is, and what the model will do."""
    model_reason: str
    """Why it is this model. The sentence is dropped if the user sets another."""
    data: dict[str, Any] = field(default_factory=dict)
    other_sections: dict[str, Any] = field(default_factory=dict)
    """The sections that suit only this model, such as `train`."""
    details: list[str] = field(default_factory=list)
    """A sentence with `--set KEY=` in it is dropped if the user sets that key."""
    warnings: list[str] = field(default_factory=list)
    has_machines: bool = False
    """Whether a classifier learns from several machines, and is small enough to be tested on each."""
    withholds_classes: bool = False
    """Whether a node's policy keeps the number of examples in each class secret."""
    has_scattered_class: bool = False
    """Whether a class has enough examples for a sum only on all nodes together."""

    @property
    def traits(self) -> ModelTraits:
        return traits_of(self.model["name"])


def names_text(names: Sequence[str], max_names: int = 6) -> str:
    """List names that come from a user's files."""
    return format_list([printable(name, 80) for name in names], max_names)


def is_scattered(counts: Sequence[int]) -> bool:
    """Whether a class with so many examples on each node has enough for a sum only on all of them together."""
    return max(counts, default=0) < MIN_EXAMPLES <= sum(counts)


def power_of_two_below(number: float) -> int:
    """Return the largest power of two that is at most this number, and at least 1."""
    return 1 << max(0, int(number).bit_length() - 1)


def default_model(task: Task) -> str:
    """Return the name of the model from sums for this task."""
    return KMEANS if task == "anomalies" else RIDGE
