"""How the arrays of a result meet their Learner again. Imports only numpy and the standard library, because it also runs in the Learner's process."""

from __future__ import annotations

from typing import Any

import numpy as np

from fog_common.errors import ConfigError
from fog_learning.training.learner import Arrays, Learner


def describe(learner: Learner, weights: Arrays) -> tuple[Arrays, dict[str, Any]]:
    """Return no arrays, the Learner's digest of its frozen `base`, and whether it `has_module`."""
    return {}, {"base": str(learner.base_digest()), "has_module": getattr(learner.module, "__func__", None) is not Learner.module}


def whole_model(learner: Learner, weights: Arrays) -> Any:
    """Call `Learner.module` with the arrays of a result, in the order of `initial_weights`.

    Raises:
        ConfigError: The Learner shares other arrays.
    """
    shapes = {name: tuple(np.shape(array)) for name, array in learner.initial_weights().items()}
    found = {name: array.shape for name, array in weights.items()}
    if wrong := next((name for name in sorted(shapes.keys() | found.keys()) if shapes.get(name) != found.get(name)), None):
        raise ConfigError(
            f"the result does not fit this version of {type(learner).__name__}: {wrong} is {found.get(wrong, 'missing')} in the result, "
            f"and {shapes.get(wrong, 'missing')} in initial_weights; use the code with which the job ran"
        )
    return learner.module({name: weights[name] for name in shapes})
