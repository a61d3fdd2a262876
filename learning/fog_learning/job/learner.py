"""The section `learner`: a user's own training code in place of `model`, `loss` and `data`."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct, field

from fog_common.mismatch import problems
from fog_common.wire.api import models
from fog_common.wire.projects import ShippedProject
from fog_common.wire.serving import StoredFile

Reference = Annotated[str, Meta(pattern=r"^([A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*)?\Z", description='"module:Name", such as "train:MyLearner"')]
MetricName = Annotated[str, Meta(pattern=r"^[A-Za-z][A-Za-z0-9_]{0,39}\Z", description="letters, digits and _, at most 40")]
Goal = Literal["max", "min"]
MOST_METRICS: Final = 20
MOST_WEIGHTS: Final = 16


class Metric(Struct, frozen=True, forbid_unknown_fields=True):
    goal: Goal
    formula: str = ""
    """Arithmetic over the counts of all nodes, such as `tp / (tp + fp + fn)`; '': the Learner returns the metric itself."""


class LearnerSection(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    factory: Reference = field(default="", name="import")
    """A class or function that takes the context and `arguments`, and returns a Learner."""
    flower: Reference = ""
    """In place of `import`: a Flower ClientApp, NumPyClient or client_fn."""
    arguments: dict[str, Any] = {}
    config: dict[str, Any] = {}
    """Becomes `round.config`."""
    metrics: Annotated[dict[MetricName, Goal | Metric], Meta(max_length=MOST_METRICS)] = {}
    """The metrics that people follow, the most important first; `evaluation.keep_best` goes by the first."""
    timeout_s: Annotated[float, Meta(gt=0, le=7 * 86_400)] = 3600.0
    """Longest time that one call of the Learner may take."""
    project: str = ""
    """Folder with the code, relative to the job file. '': the job file's folder if the module is there; else the module is installed."""
    # `str` is checked below: msgspec 0.22 corrupts memory when it frees the union of a text with a pattern and a list.
    weights: str | Annotated[tuple[models.Reference, ...], Meta(max_length=MOST_WEIGHTS)] = ()
    """Pretrained weights in the registry, as `NAME:N` or `NAME:TAG`; `context.weights(NAME)` gives the file on the node."""
    shipped: ShippedProject | None = None
    """Set at submit, in place of `project`: the folder's archive and its signature."""
    weight_files: dict[str, StoredFile] = {}
    roles: tuple[str, ...] = ()
    """Set by the coordinator: the files of `weights`, and the roles whose nodes need them and the project."""

    def __post_init__(self) -> None:
        if isinstance(self.weights, str):
            for _, problem in problems(self.weights, models.Reference, ()):
                raise ValueError(f"weights: {problem}")
        names = [reference.partition(":")[0] for reference in self.weight_references]
        if twice := next((name for name in names if names.count(name) > 1), ""):
            raise ValueError(f"weights names {twice} twice, but context.weights({twice!r}) gives one file; keep one")

    @property
    def weight_references(self) -> tuple[str, ...]:
        """The key `weights`, whichever way it is written."""
        return (self.weights,) if isinstance(self.weights, str) else self.weights

    @property
    def reference(self) -> str:
        return self.factory or self.flower

    @property
    def goals(self) -> dict[str, Metric]:
        """The key `metrics`, whichever way each is written."""
        return {name: each if isinstance(each, Metric) else Metric(each) for name, each in self.metrics.items()}
