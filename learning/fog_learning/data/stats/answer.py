"""The child process in which an agent answers a query for statistics.

Its standard input is a socket, on which it answers each `StatsWorkItem` with a `StatsAnswer`, both as msgpack. The
statistics are sealed for the operator here, before the agent's main process sees them.
"""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from fog_common import config
from fog_common.disclosure import problem_of, without_values
from fog_common.errors import ConfigError, WireError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.envelopes import open_envelope, seal_envelope
from fog_common.identity.interfaces import IdentityKeys
from fog_common.system.framing import receive_frame, send_frame
from fog_common.wire.data.data_stats import (
    MAX_STATS_BYTES,
    BinLimits,
    DatasetSummary,
    StatsAnswer,
    StatsRequest,
    StatsWorkItem,
)
from fog_common.wire.security.signatures import SealedEnvelope
from fog_common.wire.text import printable
from fog_learning.job.table_format import TableFormat

if TYPE_CHECKING:
    from fog_learning.data.stats.source import DatasetColumns

    HeldColumns = dict[str, DatasetColumns]
    """The data set that was read last, by what decides how it is read."""


def answer_stats_query(order: StatsWorkItem, keys: IdentityKeys | None, held: HeldColumns | None = None) -> StatsAnswer:
    """Measure the data set. The answer is encrypted if the node has keys and the operator has a certificate."""
    user = order.query.user
    request = order.query.request
    try:
        operator = keys.verify_certificate(request.certificate) if keys is not None and request.certificate else None
        if operator is not None and (operator.name, operator.kind) != (user, "operator"):
            raise WireError(f"the certificate does not belong to operator {user}")
        limits = _decode_bin_limits(request, user, keys if operator is not None else None)
    except (WireError, msgspec.DecodeError) as error:
        return StatsAnswer(order.node, request.ticket, refusal=printable(f"the query fails its check: {error}", 500))
    content = msgspec.msgpack.encode(_summarise_dataset(order, limits, {} if held is None else held))
    if len(content) > MAX_STATS_BYTES:
        content = msgspec.msgpack.encode(
            DatasetSummary(problem=f"its columns and words take more than the {MAX_STATS_BYTES} B of an answer")
        )
    if keys is None or operator is None:
        return StatsAnswer(order.node, request.ticket, content)
    envelope = seal_envelope(keys, operator, request.associated_data("figures"), content)
    return StatsAnswer(order.node, request.ticket, envelope)


def _decode_bin_limits(request: StatsRequest, user: str, keys: IdentityKeys | None) -> dict[str, tuple[float, float]]:
    if request.limits is None:
        return {}
    if keys is not None and isinstance(request.limits, SealedEnvelope):
        content = open_envelope(keys, request.limits, request.associated_data("limits"), (user, "operator"))
    elif keys is None and isinstance(request.limits, bytes):
        content = request.limits
    else:
        raise WireError("only one of query and answer would be sealed")
    limits: BinLimits = msgspec.msgpack.decode(content, type=BinLimits)
    return limits


def _summarise_dataset(
    order: StatsWorkItem, limits: dict[str, tuple[float, float]], held: HeldColumns
) -> DatasetSummary:
    """Measure the data set. An error becomes a summary with only a `problem`, whose text quotes no data values."""
    from fog_learning.data.stats.measure import measure_dataset, read_dataset_columns, survey_dataset
    from fog_learning.data.stats.series_pattern import by_quantity

    request = order.query.request
    try:
        if request.outline is not msgspec.UNSET:
            from fog_learning.data.stats.outline import outline_examples

            paths = {request.data: order.path}
            outline = outline_examples(request.outline, request.data, paths, {}, order.withhold_classes)
            return DatasetSummary(outline=outline)
        path, format = Path(order.path), config.convert(request.format, TableFormat)
        if request.with_patterns:
            summary = survey_dataset(
                request.data, path, request.label, format, request.min_rows, order.withhold_classes
            )
        else:
            if (key := repr((request.data, path, request.label, format))) not in held:
                held.clear()
                held[key] = read_dataset_columns(request.data, path, request.label, format)
            source = held[key] if order.withhold_classes else by_quantity(held[key])
            summary = measure_dataset(source, request.min_rows, limits, order.withhold_classes)
        return msgspec.structs.replace(summary, notes=tuple(map(_without_values, summary.notes)))
    except ConfigError as error:
        return DatasetSummary(problem=_without_values(problem_of(error).unsealed))
    except Exception as error:  # its text may quote a row, and a crash report would travel unencrypted
        return DatasetSummary(
            problem=f"its reader has failed with {type(error).__name__}; run `fog-agent check` on the node"
        )


def _without_values(text: str) -> str:
    """Remove from a reader's message the strings and numbers that it quotes from a file."""
    return printable(without_values(text))


def main() -> None:
    os.nice(10)  # the node may be busy with a job
    channel = socket.socket(fileno=0)
    held: HeldColumns = {}
    while True:  # until the agent ends this process
        order = msgspec.msgpack.decode(receive_frame(channel), type=StatsWorkItem)
        keys = None
        if order.identity:  # the paths of the node's CA, certificate and key files
            from fog_common.identity.keyring import Keyring

            keys = Keyring.read(IdentityConfig(*order.identity))
        send_frame(channel, msgspec.msgpack.encode(answer_stats_query(order, keys, held)))


if __name__ == "__main__":
    main()
