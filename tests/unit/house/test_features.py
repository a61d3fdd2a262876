"""The table of methods and features."""

from __future__ import annotations

import pytest
from tools.reference.features import validation_error, validation_errors

from fog_learning.core.registry import METHODS


@pytest.mark.thorough
def test_a_method_that_lacks_a_feature_gives_a_reason_of_its_own():
    found = validation_errors()
    assert [name for name in found if validation_error(name, {})] == [], (
        "the small job of each method is good without a feature"
    )
    refused = {(name, column): error for name, row in found.items() for column, error in row.items() if error}
    without = [
        pair
        for pair, error in refused.items()
        if not any(reason in error for reason in METHODS[pair[0]].refuses.values())
    ]
    assert without == [("gossip", "Automatic codec")]
    assert "has no root" in refused["gossip", "Automatic codec"]
    assert not any(found["fedavg"].values()) and not any(found["fog"].values())
