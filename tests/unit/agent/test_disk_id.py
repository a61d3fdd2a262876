"""Only another state folder may look like another disk."""

from __future__ import annotations

import errno

import pytest

from fog_agent.shared import disk_id
from fog_agent.shared.disk_id import DISK_ID_FILE, ensure_disk_id


def test_a_folder_keeps_its_id_and_another_gets_its_own(tmp_path):
    (other := tmp_path / "other").mkdir()
    assert "" != ensure_disk_id(tmp_path) == ensure_disk_id(tmp_path) != ensure_disk_id(other)


@pytest.mark.parametrize("content", [b"", b"\0" * 40, b'{"format_version": 3, "content": 7}'])
def test_a_damaged_id_is_not_followed_at_once_by_another(tmp_path, content):
    (tmp_path / DISK_ID_FILE).write_bytes(content)
    assert ensure_disk_id(tmp_path) == "" != ensure_disk_id(tmp_path)


def test_an_id_that_cannot_be_stored_is_not_announced(tmp_path, monkeypatch):
    def refuse(path, content):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(disk_id, "write_durably", refuse)
    assert ensure_disk_id(tmp_path) == ""
