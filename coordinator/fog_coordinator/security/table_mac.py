"""Message authentication codes (MACs) for job tables. It does no I/O.

A table is the DesiredJob that the coordinator sends to a node: the job file (`spec`), the model's `inputs`, and a
`placement` with a row for each task that says where it runs. When a node returns one, the MAC proves that the
coordinator made it, even if the coordinator has lost its state since.
"""

from __future__ import annotations

import hmac
from typing import Final

import msgspec
from blake3 import blake3

from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.control.retained_jobs import JobEnd
from fog_common.wire.serving.deployment import Deployment

KEY_DERIVATION_CONTEXT: Final = "foglearn: tables of a coordinator"
_DATA_RULES_MARK: Final = "new data rules"
"""Ends the content of every new MAC.

In stored tables it tells the training jobs that read their data as today from those that followed the rules of release
0.2. Stored tables of serving jobs may lack it too.
"""
_encoder = msgspec.msgpack.Encoder(order="deterministic")


class TableMac:
    """Computes and verifies MACs with a secret that only the coordinator knows.

    With an empty secret anybody can forge them, just as anybody can send in the coordinator's name at a broker without
    passwords.
    """

    def __init__(self, secret: str) -> None:
        self._key = blake3(secret.encode(), derive_key_context=KEY_DERIVATION_CONTEXT).digest()

    def compute(self, table: DesiredJob) -> str:
        """Return the MAC of a table, which must contain all the rows that its node knows."""
        return self._mac((*self._content(table), _DATA_RULES_MARK))

    def _content(self, table: DesiredJob) -> tuple[object, ...]:
        spec_bytes = msgspec.msgpack.encode(table.spec)  # it travels unchanged, and its keys need not be sortable
        # The next three parts are empty unless they apply. A grant carries the key of a sealed job.
        model = (table.files, _authenticated_fields(table.deployment)) if table.files or table.deployment else ()
        sealed = () if table.grant is None else ("sealed",)
        paused = () if table.pause is msgspec.UNSET else (table.pause,)
        return (spec_bytes, table.submitted_at, table.placement, table.inputs, table.user, *model, *sealed, *paused)

    def verify(self, table: DesiredJob) -> bool:
        """Whether a coordinator with this secret made the table."""
        return table.job == table.placement.job and (
            hmac.compare_digest(self.compute(table).encode(), table.mac.encode()) or self.has_old_data_rules(table)
        )

    def has_old_data_rules(self, table: DesiredJob) -> bool:
        """Whether the table has a valid MAC without `_DATA_RULES_MARK`."""
        content = _encoder.encode(self._content(table))
        # msgspec gives a struct of more than 15 fields a longer header, even if it omits some. Release 0.2 had none.
        with_short_headers = msgspec.msgpack.encode(msgspec.msgpack.decode(content))
        return any(
            hmac.compare_digest(self._mac(msgspec.Raw(encoded)).encode(), table.mac.encode())
            for encoded in (content, with_short_headers)
        )

    def make_job_end(self, job: str, submitted_at: float) -> JobEnd:
        """Return an authenticated statement that the job has ended."""
        return JobEnd(job, submitted_at, self._mac(("ended", job, float(submitted_at))))

    def verify_job_end(self, end: JobEnd) -> bool:
        return hmac.compare_digest(self.make_job_end(end.job, end.submitted_at).mac.encode(), end.mac.encode())

    def _mac(self, content: object) -> str:
        return str(blake3(_encoder.encode(content), key=self._key).hexdigest())


def _authenticated_fields(deployment: Deployment | None) -> object:
    """Return the parts of a deployment (what a serving node is told to serve) that a coordinator recovers from it.

    The node's agent marks the files that it has downloaded, so those marks are cleared first.
    """
    if deployment is None:
        return None
    return (
        deployment.model,
        deployment.active.mark_stored_files(lambda _: False),  # the model version to serve
        deployment.stable_release,  # the job's version, if this node failed to run it and stays on another
        deployment.task,
        deployment.is_helper,  # whether the node only computes layers for other nodes
        deployment.links,  # the helpers to which it may send activations
    )
