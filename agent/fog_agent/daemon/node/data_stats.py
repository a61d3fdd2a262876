"""Answers an operator's query for the statistics of a data set on this node.

A child process (the "reader") computes and encrypts them, because the agent's daemon imports neither numpy nor
cryptography.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from fog_agent.daemon.run_in_child import run_module
from fog_agent.shared.config import AgentConfig, datasets
from fog_common.errors import ConfigError
from fog_common.system.threads import start_thread
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery, StatsWorkItem
from fog_common.wire.text import printable


def measure_in_background(config: AgentConfig, query: StatsQuery, on_event: Callable[[StatsAnswer], None]) -> None:
    """Start answering the query. `on_event` receives the statistics or a refusal, on another thread."""
    start_thread("data stats", lambda: on_event(_measure(config, query)))


def _measure(config: AgentConfig, query: StatsQuery) -> StatsAnswer:
    try:
        if (path := datasets(config).get(query.request.data)) is None:
            raise ConfigError("it has no such data set")
        # The paths of the CA, the certificate and the key, with which the child encrypts its answer.
        identity = () if config.identity is None else msgspec.structs.astuple(config.identity)
        withholds_class_counts = "class_counts" in config.policy.withhold
        work_item = StatsWorkItem(config.node, query, path, withholds_class_counts, identity)
        output, failure = run_module(
            "fog_learning.data.stats.answer", stdin=msgspec.msgpack.encode(work_item), memory_mb=config.memory_mb
        )
        if failure:  # `unsealed` is the form of the error that quotes no data, and so may travel unencrypted
            raise ConfigError(f"its reader has ended: {failure.unsealed}")
        return msgspec.msgpack.decode(output, type=StatsAnswer)
    except (ConfigError, msgspec.MsgspecError, UnicodeError) as error:
        return StatsAnswer(config.node, query.request.ticket, refusal=printable(str(error), 500))
