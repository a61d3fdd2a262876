"""Labels of metrics come from other nodes, too."""

from __future__ import annotations

from fog_common.telemetry.exposition import render


def test_a_label_cannot_steer_a_terminal_or_spoil_the_page() -> None:
    page = render(
        {"fog_node_up": [(("pi-1", "a\x1b[2J"), 1.0), (("pi-1", "a\x07[2J"), 2.0), (("pi-2", "home"), 3.0)]}
    ).decode()
    lines = [line for line in page.splitlines() if not line.startswith("#")]
    assert len(lines) == 2
    assert all(line.isprintable() for line in lines)
