"""Settings of the environment `blocks`. Imports no numpy."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from fog_learning.environments.kind import EnvironmentKind, EpisodeSteps
from fog_learning.environments.spaces import Spaces


class BlocksSettings(EnvironmentKind, tag="blocks", frozen=True, kw_only=True):
    """Wireless links compete for resource blocks. Each agent controls one link."""

    steps: EpisodeSteps = 25
    """The number of steps in an episode."""
    blocks: Annotated[int, Meta(ge=1, le=64)] = 3
    """The number of resource blocks."""
    load: Annotated[float, Meta(gt=0, le=100)] = 2.0
    """The mean number of requests that arrive at a link in a step, following a Poisson distribution."""
    queue: Annotated[int, Meta(ge=1, le=1000)] = 8
    """The number of requests that a link can queue. Further requests are lost."""
    snr_db: Annotated[float, Meta(ge=-20, le=60)] = 10.0
    """The mean signal-to-noise ratio of a link on a block, in dB."""

    def spaces(self, agents: int) -> Spaces:
        seen = self.blocks + 3
        return Spaces(agents=agents, observation=(seen,), actions=self.blocks + 1, state=agents * seen, steps=self.steps)
