"""Which order of columns a job gets, from what its nodes report."""

from types import SimpleNamespace

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_coordinator.preflight import column_order
from fog_coordinator.serving.rollout_candidate import _breaking_changes
from fog_learning.data.scaling import derive_model_inputs
from fog_learning.job.sections import Data

SORTED = ("a", "b", "c")


@pytest.mark.parametrize(
    ("orders", "inputs", "listed"),
    [
        (["cab", "cab"], None, [*"cab"]),
        (["", ""], None, None),
        (["cab", "bac"], None, None),
        (["", "cab"], None, None),
        (["cax", "cax"], None, None),
        (["cab", "cab"], Inputs((3,), features=SORTED), None),  # it has begun, or retrains a version
    ],
)
def test_only_a_new_job_whose_nodes_agree_gets_their_order(monkeypatch, orders, inputs, listed):
    summaries = [ExampleSummary((3,), SORTED, file_order=tuple(order) or UNSET) for order in orders]
    monkeypatch.setattr(column_order, "example_sets", lambda *_: {"": dict(enumerate(summaries))})
    monkeypatch.setattr(column_order, "replace_workers", lambda *_: None)
    data, specs = Data(name="set", scale="none"), []
    job = SimpleNamespace(inputs=inputs, spec={"data": {}})
    column_order.apply_file_order(
        SimpleNamespace(job=job, file=SimpleNamespace(data=data), replace_spec=specs.append), None
    )
    assert specs == ([{"data": {"features": listed}}] if listed else [])
    assert bool(derive_model_inputs(data, summaries).needs_names) == any(orders)


def test_a_version_that_needs_names_breaks_the_clients_of_one_that_does_not():
    old = Signature((TensorSpec("input", "FP32", (-1, 3)),), (), features=SORTED)
    new = replace(old, needs_names=True)
    assert [*_breaking_changes(old, new)] == ["it refuses values without names"]
    assert not [*_breaking_changes(new, old)]
