"""`make test-newest` leaves out no extra, and gives no role the libraries of another."""

from __future__ import annotations

import pytest

from floors.run import project_table
from newest.run import ROLES, parent_of

EXTRAS = project_table()["optional-dependencies"]


def test_every_extra_for_users_belongs_to_a_role():
    assert {extra for extras in ROLES.values() for extra in extras} == EXTRAS.keys() - {"dev"}


@pytest.mark.parametrize(
    ("role", "parent"),
    [("base", None), ("coordinator", "base"), ("serve-text", "serve"), ("export", "onnx"), ("export-torch", "torch")],
)
def test_a_role_inherits_only_from_one_whose_extras_it_includes(role, parent):
    assert parent_of(role, EXTRAS) == parent
