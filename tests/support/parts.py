"""Divides the tests that CI runs between `make test` (the part `quick`) and `make test-rest` (the part `rest`).

The rest is tests/e2e and what tests/costly.txt and tests/claims.txt list, less the three live stories. So a test that
no list knows runs in one of the two parts, unless it is marked `slow`.
"""

from collections import Counter
from functools import cache

from support.paths import TESTS

LIVE_STORIES = (
    "tests/e2e/test_fleet.py::test_a_worker_killed_in_a_round_does_not_change_the_result",
    "tests/e2e/test_fcddt.py::test_live_losses_are_those_of_the_uncut_model",
    "tests/e2e/test_sensor_demo.py::test_the_readme_leads_from_the_users_sensor_to_an_alarm",
)
SUITES = {f"tests/{name}" for name in ("unit", "integration", "compat", "contract", "broker", "e2e")}
"""Of the other folders, only what tests/claims.txt lists belongs to a part."""


def _lines(name):
    return [line for line in (TESTS / name).read_text().splitlines() if line and not line.startswith("#")]


CLAIMS = frozenset(_lines("claims.txt"))
COSTS_S = {name: int(seconds) for seconds, name in map(str.split, _lines("costly.txt"))}


def _names_of(node_id):
    """Return every name under which a list can hold a test or a file: its own, its function's, file's and folders'."""
    function = node_id.partition("[")[0]
    return {node_id, function, *(function[:at] for at, character in enumerate(function) if character in "/:")}


def is_claim(node_id):
    return not CLAIMS.isdisjoint(_names_of(node_id))


def part_of(node_id, is_slow=False):
    """Return the part that runs a test, or None if neither does."""
    names = _names_of(node_id)
    if is_slow or names.isdisjoint(SUITES):
        return "rest" if is_claim(node_id) else None
    is_costly = "tests/e2e" in names or any(name in COSTS_S for name in names)
    return "rest" if is_costly and names.isdisjoint(LIVE_STORIES) else "quick"


def may_hold_tests_of(part, file):
    """Whether a file is worth importing for this part."""
    listed = LIVE_STORIES if part == "quick" else (*CLAIMS, *COSTS_S)
    return part in (part_of(file), part_of(file, is_slow=True)) or any(name.startswith(f"{file}::") for name in listed)


@cache
def seconds_by_file():
    seconds = Counter()
    for name, cost_s in COSTS_S.items():
        seconds[name.partition("::")[0]] += cost_s
    return seconds
