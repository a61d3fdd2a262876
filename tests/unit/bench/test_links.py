"""The benchmark of bad links, without its namespaces: how it counts windows and rates, its jobs, and its table."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from bench.links.__main__ import main
from bench.links.link import FLAP
from bench.links.rounds import RoundSpec
from bench.links.row import Row
from bench.links.shaper import Direction, Packet
from bench.links.traffic import Traffic


def full(sent_at: float, *, lost: bool = False, repeated: bool = False, port: int = 1) -> Packet:
    return Packet(sent_at, None if lost else sent_at + 0.04, port, 1500, 1448, 0 if repeated else 1448)


def traffic(down: list[Packet], up: list[Packet], ended_at: float) -> Traffic:
    shaper: Any = SimpleNamespace(link=FLAP, up=Direction(FLAP.up_kbit, -1), down=Direction(FLAP.down_kbit, -1))
    shaper.down.packets, shaper.up.packets = down, up
    return Traffic(shaper, submitted_at=-5.0, began_at=0.0, ended_at=ended_at)


@pytest.mark.parametrize(
    ("elapsed_s", "windows", "is_off"),
    [(0, 1, False), (19.9, 1, False), (20, 1, True), (59.9, 1, True), (60, 2, False)],
)
def test_a_window_counts_once_it_has_begun(elapsed_s: float, windows: int, is_off: bool) -> None:
    assert (FLAP.windows(elapsed_s), FLAP.is_off(elapsed_s)) == (windows, is_off)


def test_a_download_ends_with_its_last_retransmission_and_dropped_packets_count_as_bytes() -> None:
    measured = traffic(
        [full(0), full(1, lost=True), full(2), full(5, repeated=True)],
        [full(-6), full(-1), full(6), full(9)],
        ended_at=10,
    )
    assert measured.download_span(3 * 1448) == (0, 5.04)
    assert measured.upload_span(3 * 1448) == (6, 9.04)
    assert measured.all_ip_bytes == 7 * 1500


def test_a_later_report_of_the_agent_does_not_lengthen_the_upload() -> None:
    assert traffic([full(0)], [full(1), full(2), full(8, port=2)], ended_at=10).upload_span(1448) == (1, 2.04)


def test_a_window_without_a_transfer_counts_in_full() -> None:
    burst = [full(63)] * 11
    assert traffic([], burst, ended_at=70).resumed_s() == 3
    assert traffic([], burst, ended_at=150).resumed_s() == FLAP.on_s


def test_the_needed_bytes_are_the_parameters_in_each_transfer() -> None:
    parameters = 65 * 8 + 9 * 10
    assert RoundSpec(FLAP, 60, hidden=(8,), transfers=(4, 1)).sizes == [4 * parameters, parameters]


def test_a_missed_bound_shows_in_the_table_and_the_exit_code(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    results = tmp_path / "links.json"
    results.write_bytes(msgspec.json.encode({"lte": Row("fast"), "flap": Row("9 windows", missed=["3 windows"])}))
    assert main(["lte", "--stored", "--results", str(results)]) == 0
    assert main(["--stored", "--results", str(results)]) == 1
    assert "| `flap` | 9 windows. **Missed:** 3 windows |" in capsys.readouterr().out
