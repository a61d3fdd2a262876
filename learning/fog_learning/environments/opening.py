"""Creates the reinforcement-learning environment that a job's settings describe, and wraps it in checks.

A node imports such a module only if its configuration allows that.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from fog_common.compat.backports import assert_never
from fog_common.errors import ConfigError, Refused
from fog_learning.environments.base import Environment, JointAgent
from fog_learning.environments.blocks import CompetingLinks
from fog_learning.environments.checked import CheckedEnvironment, describe_exception
from fog_learning.environments.settings import (
    BlocksSettings,
    CustomEnvironmentSettings,
    EnvironmentSettings,
    GymnasiumSettings,
    PettingZooSettings,
    UavSettings,
)
from fog_learning.environments.spaces import Spaces
from fog_learning.environments.uav import UavField
from fog_learning.models import is_factory_allowed


def open_environment(
    settings: EnvironmentSettings, agents: int, joint: bool = False, allowed: Sequence[str] = ()
) -> Environment:
    """Create an environment whose `reset` and `step` report any problem as an OpError with advice for the user.

    Args:
        settings: The job's `method.environment`.
        joint: Whether one agent acts for all of them.
        allowed: The code that this node may import (its `allow_models`).

    Raises:
        Refused: The environment is code that the node does not allow. Nothing has been imported then.
        ConfigError: The environment cannot be created, or does not match the job.
    """
    if settings.import_target and not is_factory_allowed(settings.import_target, allowed):
        raise Refused(
            f"environment {settings.title} is code that this node does not allow; "
            f"if you trust it, add {settings.import_target} to allow_models in the agent's configuration (in fogctl: "
            f"--allow-model {settings.import_target})"
        )
    if agents < 1:
        raise ConfigError(f"environment {settings.title} needs at least one agent; method.agents is {agents}")
    settings.spaces(agents)  # raises ConfigError if the environment cannot have this many agents
    try:
        inner = _create_environment(settings, agents)
        _check_spaces(inner, agents, settings.steps)
    except ConfigError as error:
        raise ConfigError(f"environment {settings.title} {error}") from None
    except (Exception, SystemExit) as error:  # A user's code may raise anything, or call sys.exit.
        advice = "install it on this node" if isinstance(error, ImportError) else "check method.environment"
        raise ConfigError(
            f"environment {settings.title} cannot be made: it {describe_exception(error)}; {advice}"
        ) from error
    checked = CheckedEnvironment(inner, settings.title)
    return JointAgent(checked) if joint else checked


def _create_environment(settings: EnvironmentSettings, agents: int) -> Environment:
    """Create the unchecked environment. The caller puts "environment NAME" in front of any ConfigError's text."""
    match settings:
        case UavSettings():
            return UavField(settings, agents)
        case BlocksSettings():
            return CompetingLinks(settings, agents)
        case CustomEnvironmentSettings():
            custom_environment: Environment = _import_factory(settings.factory)(
                agents=agents, steps=settings.steps, **settings.arguments
            )
            return custom_environment
        case GymnasiumSettings() | PettingZooSettings():
            if find_spec("gymnasium") is None:
                raise ConfigError("needs the extra rl on this node: pip install 'foglearn[rl]'")
            if "render_mode" in settings.arguments:
                raise ConfigError("would draw on the node's screen; remove render_mode from its arguments")
            from fog_learning.environments.farama import SingleAgentAdapter, VectorisedParallelEnv

            if isinstance(settings, GymnasiumSettings):
                return VectorisedParallelEnv(partial(SingleAgentAdapter, settings), settings.steps)
            return VectorisedParallelEnv(
                partial(_import_factory(settings.factory), **settings.arguments), settings.steps
            )
    assert_never(settings)


def _import_factory(name: str) -> Any:
    """Import the factory "pkg.mod:Name", which must be defined in that module's own top-level package.

    Allowing a module must not also allow whatever it imports from other packages. The only exception is PettingZoo's
    conversion functions.
    """
    module, _, attribute = name.partition(":")
    factory = getattr(import_module(module), attribute)
    defining_module = str(getattr(factory, "__module__", ""))
    is_in_same_package = defining_module.partition(".")[0] == module.partition(".")[0]
    is_pettingzoo_conversion = defining_module == "pettingzoo.utils.conversions"
    if not callable(factory) or not (is_in_same_package or is_pettingzoo_conversion):
        raise ConfigError(
            "is not a class or function of that module's own package; write one that returns the environment"
        )
    return factory


def _has_valid_sizes(spaces: Spaces) -> bool:
    """Whether all sizes are positive ints. `state` is the length of the global state, and `steps` of an episode."""
    if not isinstance(spaces.observation, tuple) or not spaces.observation:
        return False
    sizes = (spaces.agents, *spaces.observation, spaces.actions, spaces.state, spaces.steps)
    return all(type(size) is int and size > 0 for size in sizes)


def _check_spaces(inner: object, agents: int, steps: int) -> None:
    """Raise ConfigError unless the environment declares valid sizes (its `spaces`) that match the job."""
    spaces = getattr(inner, "spaces", None)
    if not isinstance(spaces, Spaces):
        raise ConfigError(f"gave a {type(inner).__name__} without `spaces`; give it a Spaces, `reset` and `step`")
    if not _has_valid_sizes(spaces):
        raise ConfigError(f"has {spaces}; each size must be an int above 0, and `observation` a tuple of them")
    if spaces.agents != agents:
        raise ConfigError(f"has {spaces.agents} agents, method.agents is {agents}; make them equal")
    if spaces.steps != steps:
        raise ConfigError(f"has {spaces.steps} steps, method.environment.steps is {steps}; make them equal")
