"""Settings of the environment `blocks`. Imports no numpy."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from fog_learning.environments.kind import EnvironmentKind, EpisodeSteps
from fog_learning.environments.spaces import Spaces


class BlocksSettings(EnvironmentKind, tag="blocks", frozen=True, kw_only=True):
    """Links that compete for resource blocks; each agent is one link."""

    steps: EpisodeSteps = 25
    blocks: Annotated[int, Meta(ge=1, le=64)] = 3
    """Resource blocks."""
    load: Annotated[float, Meta(gt=0, le=100)] = 2.0
    """Mean number of requests that reach a link in a step."""
    queue: Annotated[int, Meta(ge=1, le=1000)] = 8
    """Requests that a link can hold; further ones are lost."""
    snr_db: Annotated[float, Meta(ge=-20, le=60)] = 10.0
    """Mean signal-to-noise ratio of a link in a block."""

    def spaces(self, agents: int) -> Spaces:
        seen = self.blocks + 3
        return Spaces(agents=agents, observation=(seen,), actions=self.blocks + 1, state=agents * seen, steps=self.steps)
