"""An agent accepts the stored tables that a coordinator of an earlier release has signed."""

from __future__ import annotations

import json

import msgspec

from fog_common.sealing.signed_tables import fields_digest, signed_fields
from fog_common.wire.control.messages import DesiredJob

TENSOR = {"name": "x", "datatype": "FP32", "shape": [-1, 4]}
FILE = {"digest": "ab" * 32, "size_bytes": 1000}
EXPORT = {
    "precision": "float32",
    "whole": FILE,
    "blocks": {"fc1": FILE, "fc2": FILE, "fc3": FILE},
    "signature": {"inputs": [TENSOR], "outputs": [TENSOR]},
}
SPLIT = {"blocks": [1, 2], "present": [1], "why": "no helper"}
TASK = {"task": "entry-0", "role": "entry", "slot": 0, "node": "pi-1", "site": "hall", "tier": "edge"}
TABLE = {
    "job": "pump",
    "spec": {"name": "pump", "method": {"name": "serve"}},
    "submitted_at": 1000.0,
    "user": "ada",
    "placement": {"job": "pump", "view": 3, "root": "", "tasks": [TASK], "buddies": {"entry-0": "pi-2"}},
    "deployment": {
        "model": "pump",
        "active": {"version": 3, "export": EXPORT, "split": SPLIT},
        "stable": {"version": 2, "export": EXPORT, "split": SPLIT},
        "others": [{"version": 1, "export": EXPORT}],
        "segment": True,
        "compares": True,
    },
}
"""A serving job's table as it travels. It sets the fields whose names in the code differ from those on the wire."""
RELEASED_DIGEST = "8156a87c9b22724286bdb96d00401492e563c51db10b76b002bddd5472b420a7"
"""What `digest_of(terms_of(table))` of `fog_common.sealing.grants` returns in 0.2.0 (commit 4b06a47d)."""


def test_the_signature_covers_the_missing_marks_but_not_how_times_were_read():
    def digest_with(conventions):
        text = json.dumps(TABLE).replace('"signature": {', f'"signature": {{"conventions": {json.dumps(conventions)}, ')
        return fields_digest(signed_fields(msgspec.json.decode(text, type=DesiredJob))).hex()

    assert digest_with({"day_first": True, "time_format": "%Y%m%d"}) == RELEASED_DIGEST
    assert digest_with({"missing": ["-9999"]}) != RELEASED_DIGEST


def test_a_table_has_the_digest_that_release_0_2_signs():
    table = msgspec.convert(TABLE, DesiredJob)
    assert fields_digest(signed_fields(table)).hex() == RELEASED_DIGEST
