"""The public API of foglearn. A name's module is imported when the name is first used, so `import foglearn` loads neither torch nor numpy."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from fog_common import deprecation

if TYPE_CHECKING:
    from fog_learning import load as load
    from fog_learning.training.learner import Arrays as Arrays
    from fog_learning.training.learner import Context as Context
    from fog_learning.training.learner import Learner as Learner
    from fog_learning.training.learner import Round as Round
    from fog_learning.training.metrics import Count as Count
    from fog_learning.training.metrics import class_counts as class_counts
    from fog_learning.training.torch_learner import TorchLearner as TorchLearner

deprecation.install()

_HOMES: Final = {
    "fog_learning": ("load",),
    "fog_learning.training.learner": ("Arrays", "Context", "Learner", "Round"),
    "fog_learning.training.metrics": ("Count", "class_counts"),
    "fog_learning.training.supervised": ("SupervisedLearner",),
    "fog_learning.training.torch_learner": ("TorchLearner",),
}
_MODULE_OF: Final = {name: module for module, names in _HOMES.items() for name in names}
__all__ = sorted(_MODULE_OF)  # noqa: PLE0605


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module 'foglearn' has no attribute {name!r}")
    return getattr(import_module(_MODULE_OF[name]), name)


def __dir__() -> list[str]:
    return __all__
