"""The job file's section `learner`, which names a Learner: a user's own training code, in place of the built-in
training loop and the keys `model`, `loss` and `data`.

The code may also be a client of Flower, the federated learning framework. The docstrings of the fields are shown to
users in the reference.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import Meta, field
from msgspec.structs import force_setattr

from fog_common.config.validation import Conversion
from fog_common.wire.api import models
from fog_common.wire.files.projects import ShippedProject
from fog_common.wire.serving.deployment import StoredFile
from fog_common.wire.types import StrictStruct
from fog_learning.job.metric_names import normalise_metric_name

Reference = Annotated[
    str,
    Meta(
        pattern=r"^([A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*)?\Z",
        description='"module:Name", such as "train:MyLearner"',
    ),
]
MetricName = Annotated[
    str, Meta(pattern=r"^[A-Za-z][ -~]{0,39}\Z", description="a letter, then ASCII, at most 40 characters")
]
Goal = Literal["max", "min"]
MAX_METRICS: Final = 20
MAX_WEIGHT_FILES: Final = 16


class Metric(StrictStruct):
    goal: Goal
    """`max` if higher values are better, or `min` if lower values are better."""
    formula: str = ""
    """Computes the metric from counts that are summed over all nodes, as in `tp / (tp + fp + fn)`. If it is left out,
    the Learner returns the metric itself.
    """


class LearnerSection(StrictStruct, omit_defaults=True):
    factory: Reference = field(default="", name="import")
    """Your Learner, as `"module:Name"`. It is a subclass of `foglearn.Learner`, or a function that returns one, and is
    called with the context (facts about the node and the job) and `arguments`.
    """
    flower: Reference = ""
    """A Flower `ClientApp`, `NumPyClient` or `client_fn` to run instead of `import`, as `"module:name"`."""
    arguments: dict[str, Any] = {}
    """Keyword arguments for the Learner. For `flower` they are `run_config`, `node_config`, `initial` (a function that
    returns the initial weights), and for serving `module`, `example_input`, `classes`, `features`, `image` and `sound`.
    """
    config: dict[str, Any] = {}
    """Values that the Learner receives in every round as `round.config`."""
    metrics: Annotated[dict[MetricName, Goal | Metric], Meta(max_length=MAX_METRICS)] = {}
    """The metrics to follow, with the most important first. Each name maps to `max` or `min`, as in `{f1: max}`, or to
    a section with `goal` and `formula`. `evaluation.keep_best` uses the first. Punctuation in a name becomes `_`, so
    `val/acc` is shown as `val_acc`.
    """
    timeout_s: Annotated[float, Meta(gt=0, le=7 * 86_400)] = 3600.0
    """How many seconds one call of the Learner may take."""
    project: str = ""
    """The folder with your code, relative to the job file. It is sent to the nodes. If it is left out, the job file's
    folder is used if the module is there, and otherwise the module must be installed on the nodes.
    """
    # A single name is typed as a plain `str`, and `__post_init__` checks its pattern. msgspec 0.22 corrupts memory
    # when it frees a union of a list and a `str` that has a pattern.
    weights: str | Annotated[tuple[models.ModelReference, ...], Meta(max_length=MAX_WEIGHT_FILES)] = ()
    """Pretrained weights from the model registry, as `NAME:N` or `NAME:TAG`, or a list of these. On a node,
    `context.weights(NAME)` returns the path of the file.
    """
    shipped: ShippedProject | None = None
    """Do not set this yourself. When the job is submitted, it replaces `project` and describes the folder's archive and
    signature.
    """
    weight_files: dict[str, StoredFile] = {}
    """Do not set this yourself. The coordinator records here the files that `weights` refers to."""
    roles: tuple[str, ...] = ()
    """Do not set this yourself. The coordinator records here the roles, such as `trainer`, whose nodes need the project
    and the weights.
    """

    def __post_init__(self) -> None:
        normalised_metrics = {normalise_metric_name(name): goal for name, goal in self.metrics.items()}
        if len(normalised_metrics) < len(self.metrics):
            raise ValueError("metrics: two names differ only in their signs, which all become _; rename one")
        force_setattr(self, "metrics", normalised_metrics)
        if isinstance(self.weights, str):
            for _, problem in Conversion(self.weights, models.ModelReference, (), {}).problems:
                raise ValueError(f"weights: {problem}")  # only the first problem is reported
        names = [reference.partition(":")[0] for reference in self.weight_references]
        if duplicate_name := next((name for name in names if names.count(name) > 1), ""):
            raise ValueError(
                f"weights names {duplicate_name} twice, but context.weights({duplicate_name!r}) gives one file; "
                "keep one"
            )

    @property
    def weight_references(self) -> tuple[str, ...]:
        """The key `weights`, whichever way it is written."""
        return (self.weights,) if isinstance(self.weights, str) else self.weights

    @property
    def reference(self) -> str:
        """The user's code as "module:Name", whether `import` or `flower` names it."""
        return self.factory or self.flower

    @property
    def resolved_metrics(self) -> dict[str, Metric]:
        """The key `metrics`, whichever way each is written."""
        return {
            name: setting if isinstance(setting, Metric) else Metric(setting) for name, setting in self.metrics.items()
        }
