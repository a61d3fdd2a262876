"""`fogctl broker init` tells from the broker's own file which operators are revoked."""

import pytest

from fogctl import app
from foglearn.fleet.mosquitto import STATE_FOLDER, USERS_FILE

BLOCKED = b'{"clients": [{"username": "ben", "disabled": true}, {"username": "ada"}]}'


@pytest.mark.parametrize("content", [BLOCKED, b"", b"\xff", b'{"clients": 7}'])
def test_a_revoked_name_is_pointed_out_and_a_damaged_file_stops_nothing(tmp_path, capsys, monkeypatch, content):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    command = [
        "broker",
        "init",
        "--listen",
        "127.0.0.1",
        "--out",
        str(tmp_path),
        "--operator",
        "ada:admin",
        "--operator",
        "ben",
    ]
    assert app.run(command) == 0
    (users_file := tmp_path / STATE_FOLDER / USERS_FILE).write_bytes(content)
    assert app.run(command) == 0
    printed = capsys.readouterr().out
    assert ("ben is revoked" in printed, "ada is revoked" in printed) == (content == BLOCKED, False)
    assert users_file.read_bytes() == content
