"""The sizes of an environment, which a process knows without opening it. Imports no numpy."""

from __future__ import annotations

from msgspec import Struct


class Spaces(Struct, frozen=True, kw_only=True):
    """All agents of an environment see and do things of one size."""

    agents: int
    observation: tuple[int, ...]
    """Shape of one agent's observation."""
    actions: int
    """An action is a whole number from 0 to `actions` - 1."""
    state: int
    """Values of the global state, which only the mixer of QMIX reads."""
    steps: int
    """Steps of the longest episode."""
    ends_early: bool = False
    """An episode may end before `steps`; otherwise that is an error of the environment."""
