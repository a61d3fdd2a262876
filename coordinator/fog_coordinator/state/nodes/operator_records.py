"""The operators' records of nodes. Pure.

The configuration gives the first ones (`nodes:`); what `fogctl node set` says later is in the journal and wins. A fleet whose configuration
has no `nodes:` is open: a node without a record is what its agent announces, and may do everything.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

import msgspec

from fog_common.wire.api.access_control import NodeLabels, NodeRecord
from fog_common.wire.serving.devices import DeviceTable
from fog_coordinator.state.effects import JournalRow
from fog_coordinator.state.nodes.node import REVOKED

decode_record = msgspec.msgpack.Decoder(NodeRecord).decode
decode_labels = msgspec.msgpack.Decoder(NodeLabels).decode


class OperatorRecords:
    """The tier, site, rights and labels that operators have given to nodes and devices."""

    def __init__(
        self,
        configured: Mapping[str, NodeRecord] | None = None,
        rows: Mapping[str, bytes] = {},
        revoked: Container[str] = (),
        labels: Mapping[str, bytes] = {},
    ) -> None:
        """given: of the configuration; None: it has no `nodes:`. rows, labels: node -> body in the journal."""
        self.is_open_fleet = configured is None
        self.revoked = revoked
        self._configured = set(configured or ())
        self._records = {**(configured or {}), **{name: decode_record(body) for name, body in rows.items()}}
        self._journalled = set(rows)
        self._labels = {name: decode_labels(body) for name, body in labels.items()}
        self._devices: DeviceTable | None = None

    def __contains__(self, node: object) -> bool:
        return node in self._records

    def items(self) -> Iterable[tuple[str, NodeRecord]]:
        return self._records.items()

    def get(self, node: str) -> NodeRecord | None:
        return self._records.get(node)

    def is_only_configured(self, node: str) -> bool:
        """Whether the record is that of the configuration, which knows of no revocation."""
        return node in self._configured and node not in self._journalled

    def inference_clients(self) -> list[str]:
        """Devices, and nodes with the right `infer`."""
        return [name for name, record in self._records.items() if record.device or "infer" in record.effective_rights]

    @property
    def devices(self) -> DeviceTable:
        """The same object until a record changes."""
        if self._devices is None:
            self._devices = DeviceTable.of(
                {name: record.site for name, record in self._records.items() if "infer" in record.effective_rights}
            )
        return self._devices

    def is_unadmitted(self, node: str) -> bool:
        """Whether the node needs a record, and no operator has either admitted or revoked it."""
        return not (self.is_open_fleet or node in self._records or node in self.revoked)

    def exclusion_reason(self, node: str) -> str | None:
        """Why a node may run nothing, seen or not; None if it has the record of a node, or needs none."""
        if node in self.revoked:
            return REVOKED
        if node in self._records and self._records[node].device:
            return "it is registered as a device, which runs no agent; give the node a name of its own"
        return "no operator has admitted it (`fogctl node set`)" if self.is_unadmitted(node) else None

    def put(self, node: str, record: NodeRecord) -> JournalRow:
        self._records[node], self._devices = record, None
        self._journalled.add(node)
        return JournalRow("records", (node,), msgspec.msgpack.encode(record))

    def labels(self, node: str) -> dict[str, str]:
        """They are no part of the record, so a label neither admits a node nor changes its rights."""
        return self._labels.get(node, {})

    def put_labels(self, node: str, labels: dict[str, str]) -> JournalRow:
        self._labels[node] = labels
        return JournalRow("labels", (node,), msgspec.msgpack.encode(labels) if labels else None)

    def remove(self, node: str) -> list[JournalRow]:
        """The record of a node in the configuration stays: without the journal's row, rights that were taken away would come back."""
        rows = [JournalRow("labels", (node,), None)] if self._labels.pop(node, None) else []
        if node in self._configured or self._records.pop(node, None) is None:
            return rows
        self._devices = None
        return [*rows, JournalRow("records", (node,), None)]
