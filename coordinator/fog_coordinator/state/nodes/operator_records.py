"""The records in which operators give nodes and devices their tier, site and rights.

The coordinator's configuration gives the initial records under `nodes:`. Later ones from the command `fogctl node set`
are kept in the journal, and take precedence. A fleet whose configuration has no `nodes:` is *open*: a node without a
record is believed to be what its agent announces, and has all rights.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

import msgspec

from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.serving.devices import DeviceTable
from fog_coordinator.state.effects import JournalRow
from fog_coordinator.state.nodes.node import REVOKED


class OperatorRecords:
    """The tier, site, rights and labels that operators have given to nodes and devices."""

    def __init__(
        self,
        configured: Mapping[str, NodeRecord] | None,
        rows: Mapping[str, NodeRecord],
        revoked: Container[str],
        labels: dict[str, dict[str, str]],
    ) -> None:
        """Merge the records of the configuration with those of the journal.

        Args:
            configured: The configuration's `nodes:`, or None if it has none.
            rows: The journal's records, by node.
            revoked: The names that have been revoked.
            labels: The journal's labels, by node.
        """
        self.is_open_fleet = configured is None
        self.revoked = revoked
        self._configured = set(configured or ())
        self._records = {**(configured or {}), **rows}
        self._journalled = set(rows)
        self._labels = labels
        self._devices: DeviceTable | None = None

    def __contains__(self, node: object) -> bool:
        return node in self._records

    def items(self) -> Iterable[tuple[str, NodeRecord]]:
        return self._records.items()

    def get(self, node: str) -> NodeRecord | None:
        return self._records.get(node)

    def is_only_configured(self, node: str) -> bool:
        """Whether the record comes from the configuration alone, which knows nothing of revocations."""
        return node in self._configured and node not in self._journalled

    def inference_clients(self) -> list[str]:
        """Return all devices, and the nodes that have the right `infer`, to send inference requests.

        `effective_rights` are those that a record lists, or else the defaults for a device or for the node's tier.
        """
        return [name for name, record in self._records.items() if record.device or "infer" in record.effective_rights]

    @property
    def devices(self) -> DeviceTable:
        """The clients that may send inference requests. This is the same object until a record changes."""
        if self._devices is None:
            self._devices = DeviceTable.of(
                {name: record.site for name, record in self._records.items() if "infer" in record.effective_rights}
            )
        return self._devices

    def is_unadmitted(self, node: str) -> bool:
        """Whether the node needs a record, and no operator has either admitted or revoked it."""
        return not (self.is_open_fleet or node in self._records or node in self.revoked)

    def exclusion_reason(self, node: str) -> str | None:
        """Return why a node, even one not seen yet, may run nothing, or None if it is admitted or need not be."""
        if node in self.revoked:
            return REVOKED
        if node in self._records and self._records[node].device:
            return "it is registered as a device, which runs no agent; give the node a name of its own"
        return "no operator has admitted it (`fogctl node set`)" if self.is_unadmitted(node) else None

    def put(self, node: str, record: NodeRecord) -> JournalRow:
        self._records[node] = record
        self._devices = None
        self._journalled.add(node)
        return JournalRow("records", (node,), msgspec.msgpack.encode(record))

    def labels(self, node: str) -> dict[str, str]:
        """Return a node's labels. They are not part of its record, so they neither admit it nor change its rights."""
        return self._labels.get(node, {})

    def put_labels(self, node: str, labels: dict[str, str]) -> JournalRow:
        self._labels[node] = labels
        return JournalRow("labels", (node,), msgspec.msgpack.encode(labels) if labels else None)

    def remove(self, node: str) -> list[JournalRow]:
        """Remove a node's labels and record, and return the journal rows that delete them, by having None as content.

        The record of a configured node stays, because without the journal's row it would regain any withdrawn rights.
        """
        rows = [JournalRow("labels", (node,), None)] if self._labels.pop(node, None) else []
        if node in self._configured or self._records.pop(node, None) is None:
            return rows
        self._devices = None
        return [*rows, JournalRow("records", (node,), None)]
