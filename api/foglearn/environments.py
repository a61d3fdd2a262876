"""The public names for writing an environment for multi-agent reinforcement learning (docs/methods/multi-agent.md)."""

from fog_learning.environments.base import Environment, Observed, Stepped
from fog_learning.environments.spaces import Spaces

__all__ = ["Environment", "Observed", "Spaces", "Stepped"]
