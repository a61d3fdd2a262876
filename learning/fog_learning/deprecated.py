"""Objects that exist only for programs that import them by their old names (`fog_common.aliases`)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from fog_learning.core.costs.demands import Demands
from fog_learning.core.registry import METHODS
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec

Needs = Callable[[JobFile, Any, ModelSpec, int, int], tuple[Demands, ...]]
NEEDS: Final[dict[str, Needs]] = {name: demands for name in ("fedavg", "centralized", "fcddt") if (demands := METHODS[name].demands)}
