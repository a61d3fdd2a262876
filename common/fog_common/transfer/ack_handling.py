"""Applies a receiver's acknowledgement (`frames.Ack`) to the sender's outbox, in a reliable protocol over MQTT.

An Ack reports the status of messages and of blobs, and repeats the number of the last probe that has arrived.

Each offer and chunk sent to a peer gets a rising *serial* number, which only the sender knows. These frames arrive in
order, so once one is acknowledged, every unacknowledged frame with a lower serial is lost and is sent again.
"""

from __future__ import annotations

import math

from fog_common.errors import WireError
from fog_common.transfer import frames
from fog_common.transfer.frames import Ack, BlobState, MessageState
from fog_common.transfer.messages import STALE_VIEW, MessageAcked, MessageRefused
from fog_common.transfer.number_sets import mask_of
from fog_common.transfer.outbox import Outbox
from fog_common.transfer.outgoing import BlobFlow, OutgoingMessage, PeerConnection


def apply_ack(outbox: Outbox, now: float, connection: PeerConnection, ack: Ack) -> None:
    """Record what the peer has received, and schedule what it has lost to be sent again.

    Raises:
        WireError: The Ack names chunks that do not exist. The outbox is then unchanged.
    """
    masks = _received_masks(connection, ack)
    is_newest_ack = ack.number > connection.last_ack
    if is_newest_ack:
        connection.last_ack = ack.number
        connection.granted_window = max(1, ack.granted_window)  # how many frames may be in flight
        connection.peer_info.down_bytes_per_s = ack.down_bytes_per_s
    connection.probing = False
    outbox.ready_connections[connection.peer] = connection  # it may have something to send now
    answers_latest_probe = is_newest_ack and connection.last_probe > 0 and ack.last_probe == connection.last_probe
    # Every frame before the probe that the Ack answers has arrived or is lost. Later frames may still be in flight,
    # so it means nothing if the peer does not know them.
    probed_serial = connection.probe_serials.get(ack.last_probe, 0) if is_newest_ack else 0
    acked_serial = probed_serial
    unknown_blobs: set[int] = set()
    for flow, blob_state, mask in masks:
        if blob_state.status == frames.UNKNOWN:
            unknown_blobs.add(blob_state.number)
            continue
        if blob_state.status == frames.FROM_OTHER_SENDER:  # another node is delivering it, so keep holding back
            flow.defer_again(now)
        answered = is_newest_ack and flow.ask_first and _answers_offer(ack, flow)
        probe_position = connection.probe_positions.get(blob_state.number, 0) if answers_latest_probe else 0
        newest_serial = _apply_blob_state(now, connection, flow, mask, is_newest_ack, answered, probe_position)
        # DONE without `contiguous_chunks` (those received before the first gap) means that the blob reached the peer
        # by another path. Our chunks and all frames before them may then still be in flight.
        if blob_state.status != frames.DONE or blob_state.contiguous_chunks:
            acked_serial = max(acked_serial, newest_serial)
    for state in ack.messages:
        message = connection.messages.get((state.stream, state.seq))  # this pair is the message's id
        if message is not None:
            # If the message was offered more than once, this may answer an earlier offer (Karn's rule).
            if state.status != frames.UNKNOWN and message.offer_count == 1:
                acked_serial = max(acked_serial, connection.unanswered_offers.get(message.id, 0))
            if state.status == frames.UNKNOWN and message.offered_serial > probed_serial:
                continue
            _apply_message_state(outbox, now, message, state, is_newest_ack, unknown_blobs)
            if (
                state.status == frames.KNOWN
                and message.offered_serial <= probed_serial
                and _missed_rechunked_offer(message, unknown_blobs)
            ):
                outbox.requeue(message)
    connection.acked_serial = max(connection.acked_serial, acked_serial)
    if connection.acked_serial and not ack.more:  # `more` means that the report continues in the next Ack
        _resend_lost(outbox, connection, connection.acked_serial)
        connection.acked_serial = 0
    outbox.fit_chunks_to_link(connection)
    for message in connection.messages.values():
        if message.broadcast is not None:
            outbox.ready_broadcasts[message.broadcast.id] = outbox.broadcasts[message.broadcast.id]


def _answers_offer(ack: Ack, flow: BlobFlow) -> bool:
    """Whether the peer has seen an offer of this flow's blob.

    An Ack from before that offer is no answer to it, because it would lack the chunks of a cancelled message that were
    still in flight.
    """
    known_ids = {(state.stream, state.seq) for state in ack.messages if state.status == frames.KNOWN}
    return any(
        (message.offer_received or message.id in known_ids) and flow in message.flows
        for message in flow.connection.messages.values()
    )


def _missed_rechunked_offer(message: OutgoingMessage, unknown_blobs: set[int]) -> bool:
    """Whether the peer knows the message only from an offer made before the chunk size of its blobs changed."""
    return message.id not in message.connection.pending_offers and any(
        flow.blob.number in unknown_blobs and not flow.done for flow in message.flows
    )


def _received_masks(connection: PeerConnection, ack: Ack) -> list[tuple[BlobFlow, BlobState, int]]:
    """Return each known flow that the Ack mentions, with its reported state and the bit mask of its received chunks."""
    masks = []
    for state in ack.blobs:
        flow = connection.flows_by_number.get(state.number)
        if flow is not None:
            blob = flow.blob
            if state.contiguous_chunks > blob.chunk_count or len(state.bitmap) > blob.chunk_count // 8 + 1:
                raise WireError(f"{connection.peer} has {state.contiguous_chunks} chunks of {blob.chunk_count}")
            mask = blob.full_mask if state.status == frames.DONE else mask_of(state.contiguous_chunks, state.bitmap)
            if mask & ~blob.full_mask:
                raise WireError(
                    f"{connection.peer} has chunks behind the {blob.chunk_count} of blob {blob.digest[:12]}"
                )
            if state.status == frames.TRUNCATED:  # the bitmap did not fit in full, so earlier reports still count
                mask |= flow.received_mask
            masks.append((flow, state, mask))
    return masks


def _apply_blob_state(
    now: float,
    connection: PeerConnection,
    flow: BlobFlow,
    mask: int,
    is_newest_ack: bool,
    answered: bool,
    probe_position: int,
) -> int:
    """Apply the reported state of one blob, and return the newest serial that it acknowledges.

    `answered` means that the flow was waiting for this report before sending chunks (`ask_first`). If the blob is being
    broadcast to many peers (`broadcast_pass`), `probe_position` is the first chunk that had not been sent at the time
    of the latest probe. It is 0 if the Ack does not answer that probe.
    """
    newly_received = mask & ~flow.received_mask
    if newly_received or answered:
        flow.last_progress_at = now
    newest_serial = flow.record_received(mask, is_newest_ack)
    if flow.done:
        connection.peer_info.remember_blob(flow.blob.digest)
    elif answered and now >= flow.deferred_until:
        flow.ask_first = False
        flow.deferred_until = 0.0
        connection.peer_info.known_blobs.pop(flow.blob.digest, None)
        if flow.broadcast_pass is not None:
            flow.schedule_resend(flow.blob.full_mask & ~mask)
    if flow.broadcast_pass is not None and not flow.broadcast_pass.all_sent:
        flow.broadcast_pass.on_report(flow, probe_position)
    connection.schedule(flow)
    return newest_serial


def _apply_message_state(
    outbox: Outbox,
    now: float,
    message: OutgoingMessage,
    state: MessageState,
    is_newest_ack: bool,
    unknown_blobs: set[int],
) -> None:
    """Apply the reported status of one message.

    A message that is refused for a stale view is kept, and is offered again once the sender has a newer view.

    `pending_offers` have yet to be sent, whereas `unanswered_offers` are sent but not acknowledged. `stall_s` is the
    length of the silence after which the sender probes.
    """
    connection = message.connection
    match state.status:
        case frames.DONE:
            outbox.outputs.append(MessageAcked(message.key, connection.peer))
            outbox.forget(message, delivered=True)
        case frames.REFUSED if state.reason != STALE_VIEW:
            outbox.outputs.append(MessageRefused(message.key, connection.peer, state.reason))
            outbox.forget(message)
        case frames.REFUSED if state.view < outbox.view:
            has_newer_offer = message.id in connection.unanswered_offers and message.offered_view > state.view
            if message.id not in connection.pending_offers and not has_newer_offer:
                outbox.requeue(message)
        case frames.REFUSED:
            connection.unanswered_offers.pop(message.id, None)
            connection.pending_offers.pop(message.id, None)
            if message.refused_view != state.view:
                message.refused_view = state.view
                message.probe_at = math.inf
                outbox.outputs.append(MessageRefused(message.key, connection.peer, state.reason))
        case frames.KNOWN:  # the offer has arrived, but the message is not accepted yet
            connection.unanswered_offers.pop(message.id, None)
            if not message.offer_received:
                message.offer_received = True
                message.backoff_s = 0.0
                probe_at = max([now + outbox.limits.stall_s, *(flow.deferred_until for flow in message.flows)])
                outbox.set_deadline(connection, message, probe_at)
        case frames.BUSY:  # the peer has no capacity for it now
            connection.unanswered_offers.pop(message.id, None)
            message.offer_received = False
            message.backoff_s = min(outbox.limits.stall_max_s, max(outbox.limits.stall_s, 2 * message.backoff_s))
            outbox.set_deadline(connection, message, now + message.backoff_s)
            for flow in message.flows:
                if flow.ref_count == 1 and flow.broadcast_pass is None:  # no other message or peer shares it
                    flow.restart(ask_first=True)
        # The peer does not know the message (UNKNOWN), or has dropped it because it did not know the sender (LOST).
        case frames.UNKNOWN | frames.LOST if is_newest_ack and message.id not in connection.pending_offers:
            outbox.requeue(message)
            for flow in message.flows:
                if flow.blob.number in unknown_blobs:
                    outbox.restart_flow(flow)


def _resend_lost(outbox: Outbox, connection: PeerConnection, acked_serial: int) -> None:
    """Schedule the unacknowledged frames up to `acked_serial` again. Frames arrive in order, so these are lost."""
    for flow in connection.flows.values():
        if flow.outstanding:
            flow.resend_lost(acked_serial)
            if flow.resend_queue:
                connection.schedule(flow)
    for message_id, serial in list(connection.unanswered_offers.items()):
        if serial > acked_serial:
            break
        outbox.requeue(connection.messages[message_id])
