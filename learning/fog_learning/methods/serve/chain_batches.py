"""Tracks an entry's batches on their way along chains. A batch travels as one or more runs, each by itself."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_learning.methods.serve.backlog import AdmittedRequest
from fog_learning.methods.serve.chains import ChainRoute
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES, InferRefusal, tensor_bytes
from fog_learning.serving.inference.op_table import DecodedBatch
from fog_learning.serving.inference.split_messages import StageOutput

MAX_DECODED_BYTES: Final = 4_000_000


class ChainBatch(Struct, gc=False):
    number: int
    route: ChainRoute
    requests: list[AdmittedRequest]
    started_at: float
    decoded: DecodedBatch | None = None
    """It is None until the op `begin` has ended, and for a ForwardedRequest."""
    local_runs: list[StageOutput] = []
    """The exits of the runs that have passed this node's blocks."""
    results: dict[int, StageOutput] = {}
    """The outputs of the runs that have ended, by index."""
    result_bytes: int = 0
    refusal: InferRefusal | None = None
    """Why it has failed."""
    is_finishing: bool = False

    def add_result(self, index: int, result: StageOutput) -> None:
        """Twice an answer's size leaves room for the raw outputs of a detector, which are never sent."""
        self.results[index] = result
        self.result_bytes += result.size_bytes
        if self.result_bytes > 2 * MAX_TENSOR_BYTES:
            self.refusal = InferRefusal("too_large", "the outputs are too large; send fewer samples at a time")

    @property
    def waiting(self) -> list[AdmittedRequest]:
        return [admitted for admitted in self.requests if not admitted.refused]

    @property
    def is_complete(self) -> bool:
        return self.decoded is not None and len(self.results) == len(self.decoded.runs)


class SentRun(Struct, gc=False):
    """A run whose result has not come back. `batch` is its batch's number."""

    batch: int
    index: int
    rows: int
    size_bytes: int
    sent_at: float
    timeout_at: float


class OpenBatches(Struct):
    batches: dict[int, ChainBatch] = {}
    """By number, oldest first."""
    in_flight: dict[int, SentRun] = {}
    """By the id of the message."""

    @property
    def holds_large_requests(self) -> bool:
        """Whether further requests should stay undecoded. The inputs of a batch are kept until its last run is back."""
        runs = (batch.decoded.runs for batch in self.batches.values() if batch.decoded)
        return sum((len(each) - 1) * tensor_bytes(each[0]) for each in runs) > MAX_DECODED_BYTES

    def add(self, batch: ChainBatch) -> ChainBatch:
        self.batches[batch.number] = batch
        return batch

    def close(self, batch: ChainBatch) -> None:
        del self.batches[batch.number]
        self.in_flight = {key: sent for key, sent in self.in_flight.items() if sent.batch != batch.number}

    def awaiting(self, message_id: int, sender: str) -> ChainBatch | None:
        """Return the batch of a run in flight, if the sender is part of its chain."""
        sent = self.in_flight.get(message_id)
        return self.batches[sent.batch] if sent and sender in self.batches[sent.batch].route.chain.tasks else None
