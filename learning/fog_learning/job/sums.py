"""The section `model` of a job whose model is fixed by sums over the examples, without gradient descent.

The docstrings of the fields are shown to users in the reference.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from fog_common import config
from fog_common.wire.data.media import TokenCount
from fog_common.wire.text import format_list, printable
from fog_common.wire.types import StrictStruct
from fog_learning.job.label_hints import measurement_hint
from fog_learning.job.model_traits import traits_of
from fog_learning.job.pretrained import PinnedBase

MIN_EXAMPLES: Final = 5
"""The fewest examples that a sum rests on: on one node, or under secure aggregation on all nodes together."""
UNSEEN_MACHINES_KEY: Final = "test_unseen_machines"
UNKNOWN_KEY: Final = "answers_unknown"


class SumsParameters(StrictStruct):
    features: Literal["auto", "values", "spectral"] = "auto"
    """What the model sees of an example. `values` is each column of a row, or each value of a window. `spectral` is the
    level and the energy by frequency of each channel of a window or a sound. `auto` takes `spectral` for sounds and for
    windows of at least 16 rows, and `values` for forecasts and everything else.
    """
    source: Annotated[str, Meta(max_length=255)] = ""
    """A pretrained model that computes the features of photos or texts instead, such as `facebook/dinov2-small`. It is
    written as for the model `pretrained`, and the nodes run it with ONNX Runtime.
    """
    precision: Literal["float32", "int8"] = "float32"
    """With `source`, the type of the pretrained model's weights. `int8` makes its file about a third as large."""
    max_tokens: TokenCount = 128
    """With a text model as `source`, the number of tokens that it reads at a time. A longer text is divided."""
    base: PinnedBase | None = None
    """Do not set this yourself. When the job is submitted, it records what `source` refers to."""


class RidgeParameters(SumsParameters):
    random_features: Annotated[int, Meta(ge=0)] = 0
    """The number of fixed, random combinations of the values that the model sees too. With them it can learn what is
    not linear, such as a tolerance band or the shape of a digit. It uses them only if they clearly lower its error.
    """
    test_unseen_machines: bool = False
    """Also tests a classifier on machines that are left out of its training, a third of them at a time. A machine is a
    group of `data.windows`, or else a node. It makes an update four times as large.
    """
    answers_unknown: bool = False
    """Gives a classifier with a `source` the further class `unknown`, for what resembles none of its classes. It makes
    an update three times as large.
    """


class BaselineParameters(StrictStruct):
    source: Annotated[str, Meta(max_length=255)] = ""
    """For photos, the pretrained model that computes their features, such as `facebook/dinov2-small`."""
    precision: Literal["float32", "int8"] = "float32"
    """With `source`, the type of the pretrained model's weights. `int8` makes its file about a third as large."""
    base: PinnedBase | None = None
    """Do not set this yourself. When the job is submitted, it records what `source` refers to."""


def is_from_sums(model: Mapping[str, Any]) -> bool:
    return traits_of(model.get("name")).is_from_sums


def small_classes_reason(names: Sequence[str], is_masked: bool, could_mask: bool = False) -> str:
    """Return why a classifier from sums cannot learn these classes, and what to do."""
    masks = ", or set `privacy: {secure_aggregation: true}` to count them on all nodes together" if could_mask else ""
    return (
        f"the model could never answer {format_list([printable(name, 64) for name in names], 5)}, because a class "
        f"needs {MIN_EXAMPLES} training examples{'' if is_masked else ' on one node'}, besides those for the test; "
        f"add examples, remove the class from the data{masks}{measurement_hint(len(names))}"
    )


def sums_parameters(model: Mapping[str, Any]) -> SumsParameters:
    """Parse the section of a model from sums. A malformed one raises ConfigError."""
    keys = {key: model[key] for key in SumsParameters.__struct_fields__ if key in model}
    return config.convert(keys, SumsParameters, key="model")
