"""A wrapper that checks the results of a multi-agent reinforcement-learning environment, which may be user code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.core.arrays import Array
from fog_learning.environments.base import Environment, Observed, Stepped

_PER_AGENT_FIELDS: Final = ("Observed.observations", "Stepped.own", "Stepped.split")


def describe_exception(error: BaseException) -> str:
    """Describe an exception on one line of bounded length, as in "raised ValueError: …"."""
    return f"raised {type(error).__name__}: {' '.join(str(error).split())[:300]}".removesuffix(": ")


class CheckedEnvironment:
    """Validates and normalises what an environment takes and returns.

    It returns fresh arrays of float32 and bool, zeroes the rows of a copy that has ended, and truncates episodes at
    `Spaces.steps`. Any problem raises an OpError, the error of a failed computation that is shown to the user. It names
    the environment, the step (counted from 1) and, where they matter, the agent and the episode's seed.
    """

    def __init__(self, inner: Environment, title: str) -> None:
        self._inner = inner
        self._title = title
        self.spaces = inner.spaces

    def reset(self, seeds: Sequence[int]) -> Observed:
        self._seeds = [int(seed) for seed in seeds]
        self._step = 0
        self._terminated = self._truncated = np.zeros(len(seeds), bool)
        self._ended: Array | None = None
        """(E,) bool: which copies have ended. It is None while all of them run."""
        return self._check_observed(self._call_inner(self._inner.reset, list(self._seeds)))

    def step(self, actions: Array) -> Stepped:
        self._step += 1
        if self._ended is not None and self._ended.all():
            raise self._make_error("all episodes have ended", "reset it first")
        step_result = self._call_inner(self._inner.step, self._check_actions(np.asarray(actions)))
        if not isinstance(step_result, Stepped):
            raise self._make_error(f"it gave a {type(step_result).__name__}", "return a Stepped")
        if (step_result.served is None) != (step_result.asked is None):
            raise self._make_error("it gave only one of served and asked", "give both or neither")
        observed = self._check_observed(step_result.observed)
        per_agent_shape = (self.spaces.agents,)
        team = self._check_array("Stepped.team", step_result.team)
        rewards = (
            self._check_array("Stepped.own", step_result.own, per_agent_shape),
            self._check_array("Stepped.split", step_result.split, per_agent_shape),
        )
        served = None if step_result.served is None else self._check_array("Stepped.served", step_result.served)
        requests = None if step_result.asked is None else self._check_array("Stepped.asked", step_result.asked)
        terminated = self._check_array("Stepped.terminated", step_result.terminated, dtype=bool)
        truncated = self._check_array("Stepped.truncated", step_result.truncated, dtype=bool)
        self._record_episode_ends(terminated, truncated)
        return Stepped(observed, team, *rewards, self._terminated.copy(), self._truncated.copy(), served, requests)

    def _call_inner(self, function: Callable[[Any], Any], argument: Any) -> Any:
        try:
            return function(argument)
        except OpError as error:
            raise self._make_error(str(error), "") from None
        except (Exception, SystemExit) as error:  # A user's code may raise anything, or call sys.exit.
            raise self._make_error(f"it {describe_exception(error)}") from error

    def _check_actions(self, actions: Array) -> Array:
        shape = (len(self._seeds), self.spaces.agents)
        if actions.shape != shape or actions.dtype.kind not in "iu":
            raise self._make_error(
                f"the actions are {actions.dtype} of shape {actions.shape}", f"give whole numbers of shape {shape}"
            )
        actions = actions.astype(np.int64)
        if self._ended is not None:
            actions[self._ended] = 0
        out_of_range = (actions < 0) | (actions >= self.spaces.actions)
        if out_of_range.any():
            copy_index, agent = np.argwhere(out_of_range)[0]
            raise self._make_error(
                f"agent {agent} chose action {actions[copy_index, agent]}",
                f"its actions are 0 to {self.spaces.actions - 1}",
            )
        return actions

    def _check_observed(self, observed: object) -> Observed:
        if not isinstance(observed, Observed):
            raise self._make_error(f"it gave a {type(observed).__name__}", "return an Observed")
        observations = self._check_array(
            "Observed.observations", observed.observations, (self.spaces.agents, *self.spaces.observation)
        )
        return Observed(observations, self._check_array("Observed.state", observed.state, (self.spaces.state,)))

    def _check_array(
        self, name: str, array: object, shape_per_env: tuple[int, ...] = (), dtype: type = np.float32
    ) -> Array:
        """Return a checked copy of an array, which must have one row of shape `shape_per_env` for each episode."""
        shape = (len(self._seeds), *shape_per_env)
        allowed_kinds = "b" if dtype is bool else "fiub"  # numpy's codes for float, int, unsigned and bool
        if not isinstance(array, np.ndarray) or array.dtype.kind not in allowed_kinds:
            kind = f"an array of {array.dtype}" if isinstance(array, np.ndarray) else f"a {type(array).__name__}"
            raise self._make_error(f"{name} is {kind}", f"give a numpy array of {np.dtype(dtype)}")
        if array.shape != shape:
            axes = "copies, agents" if name in _PER_AGENT_FIELDS else "copies"
            raise self._make_error(f"{name} has shape {array.shape}", f"its spaces demand {shape}, with {axes} first")
        values: Array = np.array(array, dtype, order="C")
        if self._ended is not None:
            values[self._ended] = 0
        if dtype is not bool and not np.isfinite(values).all():
            index = np.argwhere(~np.isfinite(values))[0]
            agent_text = f" for agent {index[1]}" if name in _PER_AGENT_FIELDS else ""
            raise self._make_error(
                f"{name} has {values[tuple(index)]}{agent_text} in the episode of seed {self._seeds[index[0]]}",
                "give finite numbers",
            )
        return values

    def _record_episode_ends(self, terminated: Array, truncated: Array) -> None:
        self._terminated = self._terminated | terminated
        self._truncated = self._truncated | truncated
        ended = self._terminated | self._truncated
        if self._step >= self.spaces.steps:
            self._truncated = self._truncated | ~ended
            self._ended = np.ones_like(ended)
        elif ended.any():
            if not self.spaces.ends_early:
                problem = (
                    f"the episode of seed {self._seeds[ended.argmax()]} ended before its {self.spaces.steps} steps"
                )
                raise self._make_error(problem, "if it may, set ends_early=True in its spaces")
            self._ended = ended

    def _make_error(self, problem: str, advice: str = "correct the environment or its settings") -> OpError:
        step_text = f"step {self._step}" if self._step else "reset"
        return OpError(f"environment {self._title}, {step_text}: {problem}; {advice}".removesuffix("; "))
