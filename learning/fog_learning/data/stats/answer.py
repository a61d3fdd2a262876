"""`python -m fog_learning.data.stats.answer`: the child process in which an agent answers a query for statistics.

It reads a `StatsOrder` from standard input and writes a `StatsAnswer`, both as msgpack. The daemon thus sees only sealed figures.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import msgspec

from fog_common import config
from fog_common.disclosure import problem_of, without_values
from fog_common.errors import ConfigError, WireError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.envelopes import packed, unpacked
from fog_common.identity.interfaces import Keys
from fog_common.wire.data.data_stats import MOST_BYTES, Limits, NodeFigures, StatsAnswer, StatsAsk, StatsOrder
from fog_common.wire.security.signatures import SealedParcel
from fog_common.wire.text import printable
from fog_learning.job.table_format import TableFormat


def answer(order: StatsOrder, keys: Keys | None) -> StatsAnswer:
    """Measure the data set. The figures are sealed if the node has keys and the operator has a certificate."""
    user, ask = order.query.user, order.query.ask
    try:
        operator = keys.holder(ask.certificate) if keys is not None and ask.certificate else None
        if operator is not None and (operator.name, operator.kind) != (user, "operator"):
            raise WireError(f"the certificate does not belong to operator {user}")
        limits = _limits(ask, user, keys if operator is not None else None)
    except (WireError, msgspec.DecodeError) as error:
        return StatsAnswer(order.node, ask.ticket, refusal=printable(f"the query fails its check: {error}", 500))
    content = msgspec.msgpack.encode(_figures(order, limits))
    if len(content) > MOST_BYTES:
        content = msgspec.msgpack.encode(NodeFigures(problem=f"its columns and words take more than the {MOST_BYTES} B of an answer"))
    return StatsAnswer(
        order.node, ask.ticket, content if keys is None or operator is None else packed(keys, operator, ask.purpose("figures"), content)
    )


def _limits(ask: StatsAsk, user: str, keys: Keys | None) -> dict[str, tuple[float, float]]:
    if ask.limits is None:
        return {}
    if keys is not None and isinstance(ask.limits, SealedParcel):
        content = unpacked(keys, ask.limits, ask.purpose("limits"), (user, "operator"))
    elif keys is None and isinstance(ask.limits, bytes):
        content = ask.limits
    else:
        raise WireError("only one of query and answer would be sealed")
    limits: Limits = msgspec.msgpack.decode(content, type=Limits)
    return limits


def _figures(order: StatsOrder, limits: dict[str, tuple[float, float]]) -> NodeFigures:
    from fog_learning.data.stats.measure import measure
    from fog_learning.data.stats.source import read_source

    ask = order.query.ask
    try:
        source = read_source(ask.data, Path(order.path), ask.label, config.convert(ask.format, TableFormat))
        figures = measure(source, ask.min_rows, limits, order.withhold_classes)
        return msgspec.structs.replace(figures, notes=tuple(map(_without_values, figures.notes)))
    except ConfigError as error:
        return NodeFigures(problem=_without_values(problem_of(error).unsealed))
    except Exception as error:  # its text may quote a row, and would travel unsealed as this process's last words
        return NodeFigures(problem=f"its reader has failed with {type(error).__name__}; run `fog-agent check` on the node")


def _without_values(text: str) -> str:
    """A reader's message without the texts and numbers that it quotes from a file."""
    return printable(without_values(text))


def main() -> None:
    os.nice(10)  # the node may be at work
    order, keys = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=StatsOrder), None
    if order.identity:
        from fog_common.identity.keyring import Keyring

        keys = Keyring.read(IdentityConfig(*order.identity))
    sys.stdout.buffer.write(msgspec.msgpack.encode(answer(order, keys)))


if __name__ == "__main__":
    main()
