"""The limits on ε and δ, the parameters of differential privacy, that a job or a node may set."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from fog_common.wire.types import StrictStruct

DEFAULT_DELTA: Final = 1e-5

Epsilon = Annotated[float, Meta(ge=0.1, le=1e6)]
Delta = Annotated[float, Meta(ge=1e-12, le=0.01)]


class PrivacyBudget(StrictStruct):
    """In an agent's policy: what all jobs together may spend of one data set."""

    epsilon: Epsilon
    """The limit on the privacy loss ε of each row."""
    delta: Delta = DEFAULT_DELTA
    """The δ at which ε is computed."""
