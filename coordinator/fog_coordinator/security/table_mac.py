"""The mark by which a coordinator knows its own tables again when a node returns them, even without its state. Pure."""

from __future__ import annotations

import hmac
from typing import Final

import msgspec
from blake3 import blake3

from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.control.retained_jobs import JobEnd
from fog_common.wire.serving.deployment import Deployment

CONTEXT: Final = "foglearn: tables of a coordinator"
_encoder = msgspec.msgpack.Encoder(order="deterministic")


class Seal:
    """secret: known to the coordinator alone; '' = anybody could make its marks, as anybody may send in its name at a broker without passwords."""

    def __init__(self, secret: str) -> None:
        self._key = blake3(secret.encode(), derive_key_context=CONTEXT).digest()

    def of(self, table: DesiredJob) -> str:
        """table: with all rows that its node knows."""
        file = msgspec.msgpack.encode(table.spec)  # it travels unchanged, and its keys need not be sortable
        model = (table.files, _as_told(table.deployment)) if table.files or table.deployment else ()
        sealed = () if table.grant is None else ("sealed",)
        paused = () if table.pause is msgspec.UNSET else (table.pause,)
        return self._mark((file, table.submitted_at, table.placement, table.inputs, table.user, *model, *sealed, *paused))

    def fits(self, table: DesiredJob) -> bool:
        """Whether a coordinator with this secret made the table."""
        return table.job == table.placement.job and hmac.compare_digest(self.of(table).encode(), table.seal.encode())

    def end_of(self, job: str, submitted_at: float) -> JobEnd:
        return JobEnd(job, submitted_at, self._mark(("ended", job, float(submitted_at))))

    def has_made(self, end: JobEnd) -> bool:
        return hmac.compare_digest(self.end_of(end.job, end.submitted_at).seal.encode(), end.seal.encode())

    def _mark(self, content: object) -> str:
        return str(blake3(_encoder.encode(content), key=self._key).hexdigest())


def _as_told(deployment: Deployment | None) -> object:
    """What a coordinator takes over of a deployment, without the agent's own mark."""
    if deployment is None:
        return None
    return deployment.model, deployment.active.marked(lambda file: False), deployment.stable, deployment.task, deployment.segment, deployment.links
