"""A number for each pair of nodes, from a round's record to the screen and the picture."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.cli.heat_map import order_by_clustering
from fog_common.wire.api.slots import PairMatrixInfo
from fog_common.wire.control.pair_matrix import pack_pair_matrix, unpack_pair_matrix
from fogctl.show import heat_map
from fogctl.show.plot import build_figure
from support.statuses import status_of

VALUES = ((1.0, -0.2, 0.8, 0.1), (-0.2, 1.0, 0.0, 0.5), (0.8, 0.0, 1.0, 0.3), (0.1, 0.5, 0.3, 1.0))
PAIRS = PairMatrixInfo(title="alike", round=7, nodes=("pump", "fan", "pump-2", "fan-2"), values=VALUES)


def test_each_pair_is_packed_into_one_byte() -> None:
    assert len(pack_pair_matrix(VALUES)) == 6 and unpack_pair_matrix(pack_pair_matrix(VALUES)) == VALUES


@given(st.binary(max_size=12))
def test_any_bytes_unpack_to_a_valid_or_an_empty_matrix(content: bytes) -> None:
    matrix = unpack_pair_matrix(content)
    assert matrix == () or (
        pack_pair_matrix(matrix) == content and all(abs(value) <= 1 for row in matrix for value in row)
    )


def test_similar_nodes_are_shown_side_by_side() -> None:
    assert heat_map.heat_map_lines(PAIRS) == [
        "alike, round 7:",
        r"pump    \\██··░░",
        r"pump-2  ██\\░░▒▒",
        r"fan     ··░░\\▓▓",
        r"fan-2   ░░▒▒▓▓\\",
        "-0.20 ·░▒▓█ 0.80; columns in the order of the rows",
    ]


def test_a_narrow_screen_gets_narrow_cells_or_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heat_map, "screen_width", lambda: 16)
    assert heat_map.heat_map_lines(PAIRS)[1] == "pump    \\█·░"
    monkeypatch.setattr(heat_map, "screen_width", lambda: 12)
    assert "fogctl job plot" in heat_map.heat_map_lines(PAIRS)[0]


def test_the_picture_names_the_nodes() -> None:
    pytest.importorskip("matplotlib")
    (axes,) = [axes for axes in build_figure(status_of("finished", 3, pairs=PAIRS)).axes if axes.images]
    assert [each.get_text() for each in axes.get_yticklabels()] == list(order_by_clustering(PAIRS).nodes)
    assert axes.images[0].get_array()[0, 1] == 0.8
