"""The node that exports the result of a job whose model was cut."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from fog_common.files.store import stored_file
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelVersion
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
