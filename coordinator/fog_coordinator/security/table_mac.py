"""The mark by which a coordinator knows its own tables again when a node returns them, even without its state. Pure."""

from __future__ import annotations

import hmac
from typing import Final

import msgspec
from blake3 import blake3

from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.control.retained_jobs import JobEnd
from fog_common.wire.serving.deployment import Deployment

KEY_DERIVATION_CONTEXT: Final = "foglearn: tables of a coordinator"
_encoder = msgspec.msgpack.Encoder(order="deterministic")


class TableMac:
    """secret: known to the coordinator alone; '' = anybody could make its marks, as anybody may send in its name at a broker without passwords."""

    def __init__(self, secret: str) -> None:
        self._key = blake3(secret.encode(), derive_key_context=KEY_DERIVATION_CONTEXT).digest()

    def compute(self, table: DesiredJob) -> str:
        """table: with all rows that its node knows."""
        spec_bytes = msgspec.msgpack.encode(table.spec)  # it travels unchanged, and its keys need not be sortable
        model = (table.files, _authenticated_fields(table.deployment)) if table.files or table.deployment else ()
        sealed = () if table.grant is None else ("sealed",)
        paused = () if table.pause is msgspec.UNSET else (table.pause,)
        return self._mac(
            (spec_bytes, table.submitted_at, table.placement, table.inputs, table.user, *model, *sealed, *paused)
        )

    def verify(self, table: DesiredJob) -> bool:
        """Whether a coordinator with this secret made the table."""
        return table.job == table.placement.job and hmac.compare_digest(
            self.compute(table).encode(), table.mac.encode()
        )

    def make_job_end(self, job: str, submitted_at: float) -> JobEnd:
        return JobEnd(job, submitted_at, self._mac(("ended", job, float(submitted_at))))

    def verify_job_end(self, end: JobEnd) -> bool:
        return hmac.compare_digest(self.make_job_end(end.job, end.submitted_at).mac.encode(), end.mac.encode())

    def _mac(self, content: object) -> str:
        return str(blake3(_encoder.encode(content), key=self._key).hexdigest())


def _authenticated_fields(deployment: Deployment | None) -> object:
    """What a coordinator takes over of a deployment, without the agent's own mark."""
    if deployment is None:
        return None
    return (
        deployment.model,
        deployment.active.mark_stored_files(lambda spec_bytes: False),
        deployment.stable_release,
        deployment.task,
        deployment.is_helper,
        deployment.links,
    )
