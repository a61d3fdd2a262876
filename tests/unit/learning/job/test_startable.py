"""A job that could never start is refused when it is handed in, and stays readable where it is stored."""

from __future__ import annotations

import pytest

from fog_common.errors import ConfigError
from fog_learning.validation.job_reader import job_from, job_from_document
from support.ineffective_keys import FEDERATED, VIEWS, IneffectiveKeysCase

CUSTOM_MODEL = "model={import: 'own:Net'}"
WIDE = "model.hidden=[200000, 200000]"
"""1.5 GiB in float32."""


@pytest.mark.parametrize(
    ("method", "sets", "problem"),
    [
        (
            "fedavg",
            ("model.hidden=[300000, 300000]",),
            r"model: its 90022800010 parameters take 335.36 GiB in float32, but .* at most 250 GiB",
        ),
        ("fedavg", (WIDE, "train.dtype=float64"), "298.14 GiB in float64"),
        ("fcddt", ("model.hidden=[1000000000, 1000000000]",), "at most 250 GiB"),
        (
            "fog",
            (
                "data={name: own, local: true}",
                "model={name: mlp, hidden: [100000], input_shape: [1000000], classes: 2}",
            ),
            "at most 250 GiB",
        ),
        ("fpl", (VIEWS, "model.hidden=[200000]"), "at most 250 GiB"),
        (
            "fedavg",
            ("data={name: own, local: true}", "model={name: cnn, input_shape: [7], classes: 2}"),
            "model: model cnn, block c1",
        ),
        ("fedavg", (FEDERATED, "method.layers=[fc9]"), "method.layers names fc9; model mlp has fc1, fc2, head"),
        ("fedper", (FEDERATED, "model.hidden=[]", "data.name=own"), "method.head is the whole model"),
        ("fedavg", ("placement.roles.srver={}",), "placement.roles.srver: unknown role, did you mean 'server'"),
        ("gossip", ("placement.objective=energy",), "placement.objective: the costs of method gossip are not known"),
        ("fedavg", ("data.name=diabetes", "loss=mse", "data.partition.kind=dirichlet"), "dirichlet needs classes"),
        (
            "fedavg",
            ("data.partition={kind: labels, labels_per_node: 11}",),
            "labels_per_node: 11, but digits has 10 classes",
        ),
        ("fedavg", ("data={partition: {kind: labels, labels_per_node: 2}}",), "4 nodes would not have all 10 classes"),
        (
            "fedavg",
            ("data.partition={kind: shards, shards_per_node: 25}",),
            "96 training examples cannot be cut into 100 shards",
        ),
        (
            "distill",
            ("method.variant=fedmd", "data.public.rows=1438"),
            "data.public.rows: digits has 1438 training examples",
        ),
        ("fpl", (), "data: the sources of method fpl need the same examples"),
        ("fog", ("topology.layers=[{}]", "nodes.count=1"), "topology.layers: a cluster needs 2 members"),
        ("fedavg", ("data.scale={shift: [0, 1], divide: [1]}",), "data.scale: shift and divide need one number"),
        (
            "fpl",
            ("data={local: true, views: {a: {}, b: {model: {name: mlp, hidden: [5]}}}}", "nodes={}", FEDERATED),
            "junction.init: average needs",
        ),
    ],
)
def test_a_job_that_can_never_start_is_refused_but_stays_readable(method: str, sets: tuple[str, ...], problem: str):
    document = IneffectiveKeysCase(method, sets, ()).document()
    with pytest.raises(ConfigError, match=problem):
        job_from_document(document, require_startable=True)
    assert job_from(document.root).name == "idle"


@pytest.mark.parametrize(
    ("method", "sets"),
    [
        ("fedavg", (WIDE,)),
        ("fcddt", (CUSTOM_MODEL,)),
        ("fedavg", ("model.hidden=[30000, 30000]", FEDERATED, "method.layers=[head]")),
        ("fedavg", ("model.hidden=[30000, 30000]", "data.name=own")),
    ],
)
def test_a_job_that_might_start_is_accepted(method: str, sets: tuple[str, ...]):
    assert job_from_document(IneffectiveKeysCase(method, sets, ()).document(), require_startable=True).name == "idle"
