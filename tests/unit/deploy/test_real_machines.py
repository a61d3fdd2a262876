"""The tutorial's way to a first job is short; `make test-packages` types it."""

from __future__ import annotations

import re

from support.pages import typed_commands


def test_the_tutorial_needs_at_most_ten_simple_commands_on_four_machines() -> None:
    commands = typed_commands()
    assert len({machine for machine, _ in commands}) == 4 and len(commands) <= 10
    assert not [line for _, line in commands if re.search(r"[;&|`]|\$\(", line)]
    assert commands[-1][1].startswith("fogctl submit")
