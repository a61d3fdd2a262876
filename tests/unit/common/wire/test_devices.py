"""The table of devices and its changes."""

from __future__ import annotations

import random

import pytest

from fog_common.errors import WireError
from fog_common.wire.serving.devices import DeviceTable


def test_a_node_that_follows_the_changes_has_the_table():
    rng, sites, known = random.Random(1), dict[str, str](), DeviceTable()
    for _ in range(200):
        if (user := f"d{rng.randrange(12)}") in sites and rng.random() < 0.7:
            del sites[user]
        else:
            sites[user] = rng.choice(["hall", "yard"])
        known = known.apply_update((table := DeviceTable.of(sites)).delta_since(known))
        assert known == table and all(
            known.site_of(f"d{number}") == sites.get(f"d{number}", "") for number in range(12)
        )
    assert known.apply_update(DeviceTable().delta_since(known)) == DeviceTable() != known


def test_no_part_of_a_name_is_a_user():
    table = DeviceTable.of({f"a{number}z": "hall" for number in range(5000)})
    assert {table.site_of(name) for number in range(5000) for name in (f"a{number}", f"{number}z")} == {""}


def test_a_change_of_another_table_is_refused():
    first, second, third = (DeviceTable.of({name: "hall"}) for name in "abc")
    with pytest.raises(WireError):
        first.apply_update(third.delta_since(second))
    assert first.apply_update(third.delta_since(None)) == third and first.apply_update(None) == first
