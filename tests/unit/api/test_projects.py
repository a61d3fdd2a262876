"""Which files of a project are shipped, and what is refused before anything is sent."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from fog_common.crypto import code_signing
from fog_common.errors import ConfigError
from fog_common.files.project_archive import pack
from fog_common.files.store import stored_file
from fog_common.wire.files.projects import MAX_PROJECT_BYTES
from foglearn.projects import project_files, ship_projects
from support.projects import FILES, JOB, write_project


def test_the_same_files_give_the_same_archive_wherever_and_whenever_they_were_written(tmp_path: Path):
    clutter = (
        ".git/HEAD",
        "parts/__pycache__/steps.pyc",
        "env/pyvenv.cfg",
        "env/bad.py",
        "line.safetensors",
        "line.json",
        "outputs/a.csv",
    )
    write_project(tmp_path / "a")
    write_project(tmp_path / "b", {"faster.yaml": JOB + "seed: 2\n", **dict.fromkeys(clutter, "(")})
    os.utime(tmp_path / "b" / "train.py", (0, 0))
    (tmp_path / "b" / "goal.json").chmod(0o700)
    one, other = project_files(tmp_path / "a"), project_files(tmp_path / "b")
    assert one.keys() == FILES.keys() and pack(one) == pack(dict(reversed(other.items())))


def test_the_archive_has_the_same_digest_on_every_machine():
    assert stored_file(pack({"b/é.py": b"x = 1\n", "a.py": b""})).digest[:16] == "c4ed05fecac7a120"


def test_the_ignore_file_excludes_files_and_can_override_default_exclusions(tmp_path: Path):
    names = (
        "data/a.csv",
        "parts/data",
        "notes.md",
        "parts/notes.md",
        "parts/a.tmp",
        "small.pt",
        "large.pt",
        "config.yaml",
    )
    write_project(
        tmp_path,
        {".fogignore": "# large\ndata/\n/notes.md\n\n*.tmp \n!small.pt\n", **dict.fromkeys(names, "method: x")},
    )
    assert project_files(tmp_path).keys() - FILES.keys() == {"parts/data", "parts/notes.md", "small.pt", "config.yaml"}


def test_a_fleets_passwords_are_never_shipped(tmp_path: Path):
    secrets = ("fogctl-ben.yaml", "coordinator.yaml", "cam-password", "prod.env", "page.token", "fleet-2026-05-01.tgz")
    write_project(tmp_path, dict.fromkeys(secrets, ""))
    assert project_files(tmp_path, lambda note: None).keys().isdisjoint(secrets)


def test_keys_and_links_out_of_the_folder_are_never_shipped_and_are_reported(tmp_path: Path):
    folder, notes = tmp_path / "project", []
    write_project(
        folder, {".fogignore": "!*", ".env": "", "notes.txt": code_signing.generate_key_pem().decode(), "site.key": ""}
    )
    (tmp_path / "outside.txt").write_text("")
    links = {"out.txt": "../outside.txt", "up": "..", "loop": "loop", "same.json": "goal.json", "renamed": "site.key"}
    for name, target in links.items():
        (folder / name).symlink_to(target)
    os.mkfifo(folder / "pipe")
    assert project_files(folder, notes.append).keys() - FILES.keys() == {".fogignore", "same.json"}
    assert {note.split()[0] for note in notes} == {".env", "notes.txt", "site.key", "out.txt", "up", "loop", "renamed"}


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("parts/steps.py", "x = 1\ndef f(:\n", r"parts/steps.py:2: SyntaxError"),
        ("parts/steps.py", "\n\nreturn 1\n", r"parts/steps.py:3: SyntaxError: 'return' outside function"),
        ("parts/steps.py", "\0", r"parts/steps.py.* null bytes"),
        ("login.py", f"KEY = {code_signing.generate_key_pem().decode()!r}", "login.py holds a private key"),
        ("two\nlines.txt", "", "unsupported characters; rename it"),
    ],
    ids=["syntax", "misplaced", "binary", "key", "name"],
)
def test_a_bad_file_is_refused_with_its_name(tmp_path: Path, name: str, text: str, reason: str):
    write_project(tmp_path, {name: text})
    with pytest.raises(ConfigError, match=reason):
        project_files(tmp_path)


def test_a_large_folder_is_refused_unread_with_its_largest_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    write_project(tmp_path, {"data/rows.npz": "", "data/more.npz": ""})
    os.truncate(tmp_path / "data/rows.npz", MAX_PROJECT_BYTES)
    os.truncate(tmp_path / "data/more.npz", 10**9)
    monkeypatch.delattr(Path, "read_bytes")
    with pytest.raises(
        ConfigError, match=r"at most 20 MB .* data/more.npz \(1000.0 MB\), data/rows.npz \(20.0 MB\).*\.fogignore"
    ):
        project_files(tmp_path)
    monkeypatch.setattr("foglearn.projects.MAX_PROJECT_FILES", 2)
    with pytest.raises(ConfigError, match="more than 2 files, most of them in data/"):
        project_files(tmp_path)


def test_data_files_are_shipped_only_if_the_ignore_file_asks_for_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    private, wanted = ("patients.csv", "photos/a/1.JPG", "rows.npz", "old/sample.csv"), ("words.csv", "sample.csv")
    write_project(tmp_path, {".fogignore": "!words.csv", **dict.fromkeys((*private, *wanted), "1")})
    archives, notes = [], []
    monkeypatch.setattr("foglearn.projects.upload", lambda client, archive: archives.append(archive))
    ship_projects(None, {"learner": {"import": "train:Mine", "project": str(tmp_path)}}, None, True, notes.append)
    assert archives == [pack({name: (tmp_path / name).read_bytes() for name in (*FILES, *wanted)})]
    assert len(notes) == 1 and "patients.csv" in notes[0]
