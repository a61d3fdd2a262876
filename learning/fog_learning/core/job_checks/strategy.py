"""What must hold for a job with the section `strategy`."""

from __future__ import annotations

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_learning.core.registry import METHODS, method_of
from fog_learning.job.sections import JobFile


def check_strategy(job: JobFile) -> None:
    """ConfigError for a wrong section, a method that takes no Strategy, or a server optimiser beside it."""
    assert job.strategy is not UNSET
    if bool(job.strategy.factory) == bool(job.strategy.name):
        raise ConfigError('strategy: give exactly one of `import: "module:Strategy"` and `name: ENTRY_POINT`')
    if job.strategy.name and (job.strategy.project or job.strategy.shipped):
        raise ConfigError("strategy.project: strategy.name is that of an installed package, so no folder is sent; remove the key, or use `import`")
    method = method_of(job)
    if not method.strategies:
        able = ", ".join(name for name in METHODS if METHODS[name].strategies)
        raise ConfigError(f"strategy: method {method.name} does not run a Strategy; remove the section, or choose one of {able}")
    if job.method.get("server_optimizer", "none") != "none":
        raise ConfigError(
            "method.server_optimizer: the section `strategy` also defines the server's step; remove the key, and call foglearn.FedAdam "
            "or its like from your Strategy"
        )
