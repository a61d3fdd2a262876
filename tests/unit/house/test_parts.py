"""`make test` and `make test-rest` together run each test once."""

import pytest

from support import parts
from support.paths import ROOT


def test_the_lists_name_tests_that_exist():
    for name in (*parts.LIVE_STORIES, *parts.CLAIMS, *parts.COSTS_S):
        file, *inside = name.partition("[")[0].split("::")
        assert (ROOT / file).exists(), name
        assert not inside or f"def {inside[-1]}(" in (ROOT / file).read_text(), name


@pytest.mark.parametrize(
    ("node_id", "is_slow", "part"),
    [
        ("tests/unit/test_new.py::test_a", False, "quick"),
        ("tests/unit/test_new.py::test_a", True, None),
        ("tests/unit/test_mixed.py::test_a[x/y::z]", False, "rest"),
        ("tests/unit/test_mixed.py::test_a_cheap_one", False, "quick"),
        ("tests/unit/test_costly.py::TestA::test_a", False, "rest"),
        ("tests/unit/claimed/test_a.py::test_a", False, "quick"),
        ("tests/unit/claimed/test_a.py::test_a", True, "rest"),
        ("tests/e2e/test_new.py::test_a", False, "rest"),
        (parts.LIVE_STORIES[0], False, "quick"),
        ("tests/models/test_a.py::test_a[claimed]", False, "rest"),
        ("tests/models/test_a.py::test_a[other]", False, None),
    ],
)
def test_a_test_belongs_to_a_part_that_collects_its_file(monkeypatch, node_id, is_slow, part):
    monkeypatch.setattr(parts, "COSTS_S", {"tests/unit/test_mixed.py::test_a": 2, "tests/unit/test_costly.py": 9})
    monkeypatch.setattr(parts, "CLAIMS", {"tests/unit/claimed", "tests/models/test_a.py::test_a[claimed]"})
    assert parts.part_of(node_id, is_slow) == part
    assert part is None or parts.may_hold_tests_of(part, node_id.partition("::")[0])
