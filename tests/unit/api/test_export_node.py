"""The node that exports the result of a job whose model was cut."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from fog_common.errors import FogError
from fog_common.files.store import stored_file
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelDetails, ModelVersion
from foglearn import exporting


@pytest.mark.parametrize(
    ("board_has_torch", "board_mb", "precision", "chosen"),
    [
        (False, 8000, "float32", "server"),
        (True, 400, "float32", "server"),
        (True, 8000, "float32", "pi"),
        (True, 400, "int8", "pi"),
    ],
)
def test_the_trunks_node_exports_if_the_board_is_weaker_and_no_data_is_needed(
    monkeypatch, board_has_torch, board_mb, precision, chosen
):
    card = ModelCard(job="parts", model={"import": "ours:Net"})
    version = ModelVersion(name="parts", source=stored_file(b""), job="parts", card=card, data_keys={"name": "photos"})
    tasks = [SimpleNamespace(node="pi", role="front", slot=0), SimpleNamespace(node="server", role="trunk", slot=-1)]
    status = SimpleNamespace(version=version.ref, method="fcddt", tasks=tasks)
    nodes = [
        SimpleNamespace(
            node=name, state="online", exclusion_reason=None, torch=has_torch, memory_bytes=megabytes * 10**6
        )
        for name, has_torch, megabytes in (("pi", board_has_torch, board_mb), ("server", True, 8000))
    ]
    monkeypatch.setattr(exporting, "brief_status", lambda client, job: status)
    spec = exporting.export_job(SimpleNamespace(ask=lambda request: SimpleNamespace(nodes=nodes)), version, precision)
    assert spec["nodes"]["select"] == {"names": [chosen]}
    assert ("data" in spec) == (chosen == "pi")


def test_a_node_that_the_user_names_needs_no_data_for_float32():
    card = ModelCard(job="parts", model={"import": "ours:Net"})
    version = ModelVersion(name="parts", source=stored_file(b""), card=card, data_keys={"name": "photos"})
    assert "data" not in exporting.export_job(None, version, "float32", choose_node=False)
    assert exporting.export_job(None, version, "int8", choose_node=False)["data"] == {"name": "photos"}


@pytest.mark.parametrize("reason", [None, "on the coordinator, the export needs torch"])
def test_a_node_exports_a_pretrained_network_only_if_the_coordinator_cannot(monkeypatch, reason):
    card = ModelCard(job="parts", model={"name": "pretrained", "source": "tiny:1", "train": "lora"})
    versions = [ModelVersion(name="parts", number=1, source=stored_file(b""), card=card)]

    def ask(request, *_, **__):
        if getattr(request, "wanted", None):
            if reason:
                raise FogError(reason)
            versions.append(replace(versions[0], exports={"float32": None}))
        return ModelDetails(now=0.0, version=versions[-1])

    jobs, notes = [], []
    monkeypatch.setattr(exporting, "export_job", lambda _, *arguments: exporting.export_job_spec(*arguments))
    monkeypatch.setattr(exporting, "run_export", lambda _, spec, *__: jobs.append(spec["name"]))
    assert exporting.ensure_export(SimpleNamespace(ask=ask), "parts", "float32", notes.append) == "parts:1"
    assert jobs == (["parts-v1-float32"] if reason else [])
    assert (reason in notes) == bool(reason)
