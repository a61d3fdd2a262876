"""An environment that is held to the interface, whoever wrote it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.core.arrays import Array
from fog_learning.research.environments.base import Environment, Observed, Stepped

_BY_AGENT: Final = ("Observed.observations", "Stepped.own", "Stepped.split")


def raised(error: BaseException) -> str:
    """'raised ValueError: …' on one line of bounded length."""
    return f"raised {type(error).__name__}: {' '.join(str(error).split())[:300]}".removesuffix(": ")


class CheckedEnvironment:
    """Gives new arrays of float32 and bool, zeros for a copy that has ended, and truncates at `Spaces.steps`.

    OpError names the environment, the step (the first is 1), and where they matter the agent and the copy's seed.
    """

    def __init__(self, inner: Environment, title: str) -> None:
        self._inner, self._title, self.spaces = inner, title, inner.spaces

    def reset(self, seeds: Sequence[int]) -> Observed:
        self._seeds, self._step = [int(seed) for seed in seeds], 0
        self._terminated = self._truncated = np.zeros(len(seeds), bool)
        self._ended: Array | None = None
        """(E,) bool; None while all copies run."""
        return self._observed(self._call(self._inner.reset, list(self._seeds)))

    def step(self, actions: Array) -> Stepped:
        self._step += 1
        if self._ended is not None and self._ended.all():
            raise self._error("all episodes have ended", "reset it first")
        stepped = self._call(self._inner.step, self._actions(np.asarray(actions)))
        if not isinstance(stepped, Stepped):
            raise self._error(f"it gave a {type(stepped).__name__}", "return a Stepped")
        if (stepped.served is None) != (stepped.asked is None):
            raise self._error("it gave only one of served and asked", "give both or neither")
        observed, agents = self._observed(stepped.observed), (self.spaces.agents,)
        team = self._values("Stepped.team", stepped.team)
        rewards = self._values("Stepped.own", stepped.own, agents), self._values("Stepped.split", stepped.split, agents)
        served = None if stepped.served is None else self._values("Stepped.served", stepped.served)
        asked = None if stepped.asked is None else self._values("Stepped.asked", stepped.asked)
        terminated = self._values("Stepped.terminated", stepped.terminated, dtype=bool)
        self._end(terminated, self._values("Stepped.truncated", stepped.truncated, dtype=bool))
        return Stepped(observed, team, *rewards, self._terminated.copy(), self._truncated.copy(), served, asked)

    def _call(self, function: Callable[[Any], Any], argument: Any) -> Any:
        try:
            return function(argument)
        except OpError as error:
            raise self._error(str(error), "") from None
        except (Exception, SystemExit) as error:  # A user's code may raise anything, or call sys.exit.
            raise self._error(f"it {raised(error)}") from error

    def _actions(self, actions: Array) -> Array:
        shape = (len(self._seeds), self.spaces.agents)
        if actions.shape != shape or actions.dtype.kind not in "iu":
            raise self._error(f"the actions are {actions.dtype} of shape {actions.shape}", f"give whole numbers of shape {shape}")
        actions = actions.astype(np.int64)
        if self._ended is not None:
            actions[self._ended] = 0
        if (wrong := (actions < 0) | (actions >= self.spaces.actions)).any():
            copy, agent = np.argwhere(wrong)[0]
            raise self._error(f"agent {agent} chose action {actions[copy, agent]}", f"its actions are 0 to {self.spaces.actions - 1}")
        return actions

    def _observed(self, observed: object) -> Observed:
        if not isinstance(observed, Observed):
            raise self._error(f"it gave a {type(observed).__name__}", "return an Observed")
        observations = self._values("Observed.observations", observed.observations, (self.spaces.agents, *self.spaces.observation))
        return Observed(observations, self._values("Observed.state", observed.state, (self.spaces.state,)))

    def _values(self, name: str, given: object, each: tuple[int, ...] = (), dtype: type = np.float32) -> Array:
        """each: the shape for one copy."""
        shape = (len(self._seeds), *each)
        if not isinstance(given, np.ndarray) or given.dtype.kind not in ("b" if dtype is bool else "fiub"):
            kind = f"an array of {given.dtype}" if isinstance(given, np.ndarray) else f"a {type(given).__name__}"
            raise self._error(f"{name} is {kind}", f"give a numpy array of {np.dtype(dtype)}")
        if given.shape != shape:
            axes = "copies, agents" if name in _BY_AGENT else "copies"
            raise self._error(f"{name} has shape {given.shape}", f"its spaces demand {shape}, with {axes} first")
        values: Array = np.array(given, dtype, order="C")
        if self._ended is not None:
            values[self._ended] = 0
        if dtype is not bool and not np.isfinite(values).all():
            place = np.argwhere(~np.isfinite(values))[0]
            whose = f" for agent {place[1]}" if name in _BY_AGENT else ""
            raise self._error(f"{name} has {values[tuple(place)]}{whose} in the episode of seed {self._seeds[place[0]]}", "give finite numbers")
        return values

    def _end(self, terminated: Array, truncated: Array) -> None:
        self._terminated, self._truncated = self._terminated | terminated, self._truncated | truncated
        ended = self._terminated | self._truncated
        if self._step >= self.spaces.steps:
            self._truncated, self._ended = self._truncated | ~ended, np.ones_like(ended)
        elif ended.any():
            if not self.spaces.ends_early:
                what = f"the episode of seed {self._seeds[ended.argmax()]} ended before its {self.spaces.steps} steps"
                raise self._error(what, "if it may, set ends_early=True in its spaces")
            self._ended = ended

    def _error(self, what: str, advice: str = "correct the environment or its settings") -> OpError:
        when = f"step {self._step}" if self._step else "reset"
        return OpError(f"environment {self._title}, {when}: {what}; {advice}".removesuffix("; "))
