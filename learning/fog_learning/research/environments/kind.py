"""The base of every environment's settings. Imports no numpy."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_learning.research.environments.spaces import Spaces

EpisodeSteps = Annotated[int, Meta(ge=1, le=10_000)]


class EnvironmentKind(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="name"):
    """The section `method.environment` of a job; its tag is the key `name`."""

    steps: EpisodeSteps
    """The largest number of steps in an episode."""

    @property
    def title(self) -> str:
        """Its name in texts for a person."""
        return str(self.__struct_config__.tag)

    @property
    def code(self) -> str:
        """The "pkg.mod:Factory" or "pkg.mod" that a node must allow before it opens the environment; '' for none."""
        return ""

    def spaces(self, agents: int) -> Spaces | None:
        """None: only the node that opens the environment can know. ConfigError for a number of agents that it cannot have."""
        return None
