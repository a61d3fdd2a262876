"""The section `learner`: a user's own training code in place of `model`, `loss` and `data`."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct, field

Reference = Annotated[str, Meta(pattern=r"^([A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*)?\Z", description='"module:Name", such as "train:MyLearner"')]
MetricName = Annotated[str, Meta(pattern=r"^[A-Za-z][A-Za-z0-9_]{0,39}\Z", description="letters, digits and _, at most 40")]
Goal = Literal["max", "min"]
MOST_METRICS: Final = 20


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

    @property
    def reference(self) -> str:
        return self.factory or self.flower

    @property
    def goals(self) -> dict[str, Metric]:
        """The key `metrics`, whichever way each is written."""
        return {name: each if isinstance(each, Metric) else Metric(each) for name, each in self.metrics.items()}
