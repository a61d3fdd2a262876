"""Computes the times and byte counts of a training round from the packets that crossed an emulated link.

The shaper, which emulates the link, has recorded every packet. `up` is the direction from the node to the server. A
packet's "new" bytes are its TCP payload without retransmissions, and a "full" packet has enough of them to be part of a
large message. A window is a period in which a flapping link is on.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from bench.links.shaper import MIN_TRANSFER_PACKETS, Direction, Shaper
from bench.peers.deployment import Failed


@dataclass(frozen=True)
class Traffic:
    """What a link carried from the submission of a job, or from the start of the baseline copy, until its end."""

    shaper: Shaper
    submitted_at: float
    began_at: float
    """The start of the first transfer, and of the first window."""
    ended_at: float

    @property
    def seconds(self) -> float:
        return self.ended_at - self.began_at

    @property
    def windows(self) -> int:
        return self.shaper.link.windows(self.seconds)

    @property
    def reconnections(self) -> int:
        return sum(self.began_at < at <= self.ended_at for at in list(self.shaper.connected_at.values()))

    def ip_bytes(self, direction: Direction) -> int:
        return sum(packet.ip_bytes for packet in direction.packets_between(self.submitted_at, self.ended_at))

    def new_bytes(self, direction: Direction) -> int:
        return sum(packet.new_bytes for packet in direction.packets_between(self.submitted_at, self.ended_at))

    @property
    def all_ip_bytes(self) -> int:
        return self.ip_bytes(self.shaper.up) + self.ip_bytes(self.shaper.down)

    def download_span(self, size: int) -> tuple[float, float]:
        """Return the start and the end of the first download.

        It ends when `size` new bytes have been sent, and as many bytes of payload have arrived.
        """
        sent = arrived = 0
        for packet in self.shaper.down.packets_between(self.submitted_at, self.ended_at):
            sent += packet.new_bytes
            if packet.arrives_at is not None:
                arrived += packet.payload_bytes
                if min(sent, arrived) >= size:
                    return self.began_at, packet.arrives_at
        raise Failed(f"the link carried only {arrived} of the model's {size} bytes")

    def upload_span(self, download_size: int) -> tuple[float, float]:
        """Return the start and the end of the upload that follows the first download, on the busiest connection.

        It starts when the first full packet is sent, and ends when the last packet of the largest size arrives.
        """
        _, downloaded_at = self.download_span(download_size)
        packets = self.shaper.up.packets_between(downloaded_at - self.shaper.link.rtt_ms / 1000, self.ended_at)
        port = Counter(packet.port for packet in packets if packet.is_full).most_common(1)[0][0]
        packets = [packet for packet in packets if packet.port == port]
        start = next(packet.sent_at for packet in packets if packet.is_full)
        full_size = max(packet.ip_bytes for packet in packets)
        return start, max(packet.arrives_at or 0.0 for packet in packets if packet.ip_bytes == full_size)

    def link_return_times(self) -> list[float]:
        """Return the times at which the link came back."""
        return [self.began_at + window * self.shaper.link.period_s for window in range(1, self.windows)]

    def resumed_s(self) -> float:
        """Return the longest time from a return of the link until a transfer moved again.

        A window in which no transfer moved counts with its whole length.
        """
        link = self.shaper.link
        longest = 0.0
        for start in self.link_return_times():
            end = min(start + link.on_s, self.ended_at)
            packets = self.shaper.up.packets_between(start, end) + self.shaper.down.packets_between(start, end)
            times = sorted(packet.sent_at for packet in packets if packet.is_full)
            resumed_at = times[MIN_TRANSFER_PACKETS] if len(times) > MIN_TRANSFER_PACKETS else end
            longest = max(longest, resumed_at - start)
        return longest

    def timeline(self) -> str:
        """Return a tab-separated table of the IP bytes and new bytes, up and down, in each second with traffic."""
        seconds: dict[int, list[int]] = {}
        for column, direction in ((0, self.shaper.up), (2, self.shaper.down)):
            for packet in direction.packets_between(self.submitted_at, self.ended_at):
                sums = seconds.setdefault(int((packet.sent_at - self.began_at) // 1), [0, 0, 0, 0])
                sums[column] += packet.ip_bytes
                sums[column + 1] += packet.new_bytes
        lines = ["\t".join(map(str, (second, *sums))) for second, sums in sorted(seconds.items())]
        return "\n".join(["second\tup\tup_new\tdown\tdown_new", *lines, ""])
