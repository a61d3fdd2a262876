"""A file beyond a limit is refused by its size, before it is read; one without a size is read only up to the limit, or
refused.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import foglearn
from fog_agent.commands.join import _read_existing_text
from fog_common.errors import ConfigError
from fog_common.system.bounded_reads import read_at_most
from fog_common.system.credentials import read_credential
from fog_learning.training.backends.base_weights import load_weights
from fogctl.app import run
from foglearn.files import upload
from foglearn.keys import read_key
from foglearn.registry import Registry
from foglearn.settings import load_settings

HUGE = 1 << 40
"""No test would end that read so many bytes."""
NOBODY: Any = None
"""A client that fails if it is used."""
READERS: dict[str, tuple[Callable[[Path], object], str]] = {
    "push": (lambda file: Registry(NOBODY).push(file), "2 GiB"),
    "push weights": (lambda file: Registry(NOBODY).push(file, weights=True), "250 GiB"),
    "upload": (lambda file: upload(NOBODY, file), "250 GiB"),
    "load": (foglearn.load, "250 GiB"),
    "weights of an agent": (lambda file: load_weights("base", {"base": str(file)}, {}), "250 GiB"),
    "signing key": (read_key, "1 MiB"),
    "credential": (lambda file: read_credential(str(file), "http.token_file"), "1 MiB"),
    "password": (lambda file: load_settings(password_file=str(file)), "1 MiB"),
    "join": (_read_existing_text, "256 KiB"),
}


def sparse(path: Path) -> Path:
    with path.open("wb") as file:
        file.truncate(HUGE)
    return path


@pytest.mark.parametrize("reader", READERS)
def test_a_huge_file_is_refused_by_its_size(tmp_path: Path, reader: str):
    read, limit = READERS[reader]
    (tmp_path / "big.json").write_text("{}")  # which would have the weights hashed
    with pytest.raises(ConfigError, match=f"big.safetensors.*it has {HUGE} B, and the limit is {limit}"):
        read(sparse(tmp_path / "big.safetensors"))


@pytest.mark.parametrize(
    "words",
    [["big.onnx"], ["big.safetensors"], ["big.safetensors", "--weights"], ["big.safetensors", "--scale", "none"]],
)
def test_fogctl_names_the_limit_before_it_connects(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], closed_port: int, words: list[str]
):
    arguments = ["model", "push", str(tmp_path / words[0]), *words[1:], "--broker", f"127.0.0.1:{closed_port}"]
    file = sparse(tmp_path / words[0])
    limit = "250 GiB" if "--weights" in words else "2 GiB for a model that is served"
    assert run(arguments) == 2 and f"the limit is {limit}" in capsys.readouterr().err
    file.unlink()
    os.mkfifo(file)  # without a writer, so that opening it would never return
    assert run(arguments) == 2 and "it is a pipe or a device" in capsys.readouterr().err


@pytest.mark.parametrize(("size", "fits"), [(0, True), (1000, True), (1001, False)])
def test_a_pipe_and_a_file_are_read_up_to_the_limit_and_no_further(tmp_path: Path, size: int, fits: bool):
    (file := tmp_path / "file").write_bytes(b"x" * size)
    out, into = os.pipe()
    os.write(into, b"x" * size)
    if fits:  # otherwise the writer stays, as an endless one would
        os.close(into)
    for path in (file, Path(f"/dev/fd/{out}")):
        if fits:
            assert read_at_most(path, 1000) == b"x" * size
        else:
            with pytest.raises(OSError, match="the limit is 1000 B"):
                read_at_most(path, 1000)
    for end in (out,) if fits else (out, into):
        os.close(end)
