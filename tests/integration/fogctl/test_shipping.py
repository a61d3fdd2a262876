"""Keys, pushed modules, and the jobs that name them, on a simulated fleet."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed448 import Ed448PrivateKey
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat

from fog_common.crypto import code_signing
from fog_common.files.store import stored_file
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ListModels, ReadJob, ReadModel, SubmitJob
from fog_common.wire.files.modules import ShippedModule
from fog_coordinator.core import Core
from fog_coordinator.jobs.version_pinning import pin_versions
from fog_learning.models import model_name
from support.operated import OperatedFleet
from support.shipped import importing_pids, module_file
from support.terminal import Terminal

PUSH = "model push --module gait.py --factory Net"
WAITING_JOB: dict[str, Any] = {
    "name": "walk",
    "method": {"name": "fedavg"},
    "model": {"module": "gait"},
    "nodes": {"count": 99},
}


@pytest.fixture
def terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    """With the module gait:1, and the job `walk` that names it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    module_file(tmp_path)
    terminal = Terminal(monkeypatch, 200, OperatedFleet(1))
    terminal.client.wait(3.0)
    terminal.run_commands("model key --new", PUSH)
    terminal.client.ask(SubmitJob(WAITING_JOB, "once"))
    return terminal


def output_of(terminal: Terminal, command: str, code: int = 0) -> str:
    terminal.run_commands(command, code=code)
    return terminal.screens[-1][1]


def module_of(terminal: Terminal, job: str = "walk") -> ShippedModule:
    module = terminal.client.ask(ReadJob(job)).module
    assert module is not None
    return module


def listed(terminal: Terminal) -> list[str]:
    return [row.model for row in terminal.client.ask(ListModels()).versions]


def add_trained(terminal: Terminal) -> Core:
    """`trained:1`, with weights of the newest module."""
    card = ModelCard(
        job="j", model={"module": msgspec.to_builtins(terminal.client.ask(ReadModel("gait")).version.module)}
    )
    core = terminal.client.world.coordinator.core
    assert core is not None
    core.models.add(ModelVersion(name="trained", source=stored_file(b"weights"), card=card))
    return core


def test_an_export_gets_the_newest_signed_code_of_its_weights_and_serving_gets_none(terminal: Terminal, tmp_path: Path):
    core, file = add_trained(terminal), module_of(terminal).file
    assert core.job_table["walk"].job.files == (file,)
    terminal.run_commands("model key --new --key next.pem", f"{PUSH} --key next.pem")
    module_file(tmp_path, "#")
    terminal.run_commands(PUSH)
    for method, name in (("export", "gait:2"), ("serve", "")):
        job, files = pin_versions(
            *core.check_job(
                {"name": "j", "method": {"name": method}, "model": {"registry": "trained"}, "nodes": {"count": 1}}
            ),
            core.models,
        )
        assert (model_name(job.model), file in files) == (name, bool(name))


def test_a_job_keeps_the_module_version_it_was_submitted_with_and_nothing_imports_it(
    terminal: Terminal, tmp_path: Path
):
    first = Path("gait.py").read_bytes()
    assert "gait:1 already" in output_of(terminal, PUSH)
    module_file(tmp_path, "#")
    assert "is gait:2" in output_of(terminal, PUSH) and terminal.client.ask(SubmitJob(WAITING_JOB, "once")).repeated
    module = module_of(terminal)
    assert (module.reference, module.file, module.key) == (
        "gait:1",
        stored_file(first),
        output_of(terminal, "model key"),
    ) and code_signing.has_valid_signature(module)
    assert Path(output_of(terminal, "model pull gait:1")).read_bytes() == first and not importing_pids(tmp_path)
    assert (tmp_path / "foglearn" / "signing.pem").stat().st_mode & 0o077 == 0


def test_a_module_is_kept_while_a_job_or_a_version_needs_it(terminal: Terminal, tmp_path: Path):
    for number in range(2, 9):
        module_file(tmp_path, f"#{number}")
        terminal.run_commands(PUSH)
        if number == 2:
            add_trained(terminal)
    assert listed(terminal) == [*(f"gait:{number}" for number in (8, 7, 6, 5, 4, 2, 1)), "trained:1"]
    assert "the code of job walk" in output_of(terminal, "model rm gait:1 --yes", 4)
    assert "the code of trained:1" in output_of(terminal, "model rm gait:2 --yes", 4)
    terminal.run_commands(
        "job cancel walk --yes", "model rm trained:1 --yes", "model rm gait:1 --yes", "model rm gait:2 --yes"
    )


def test_bad_input_is_explained_and_changes_nothing(terminal: Terminal):
    key = output_of(terminal, "model key")
    files = {
        "bad.py": "class Net(:",
        "near.py": "from . import x\nclass Net: ...",
        "long.py": "#" * 1_000_001,
        "gait.onnx": "standin",
    }
    for name, text in (files | {"job.yaml": "name: other\nmethod: {name: fedavg}\nmodel: {module: gait}\n"}).items():
        Path(name).write_text(text)
    for command, reason in {
        "model key --new": "File exists",
        "model push gait.py": "--module FILE.py --factory NAME",
        "model push --module gait.py": "--factory: name",
        "model push --module gait.py --factory system": "does not define system",
        "model push --module bad.py --factory Net": "line 1",
        "model push --module near.py --factory Net": "only this file is shipped",
        "model push --module long.py --factory Net": "at most 1000000 B",
        f"{PUSH} --key absent": "fogctl model key --new",
        f"{PUSH} --key gait.py": "not a private key",
        f"{PUSH} --name ../x": "not allowed",
        f"{PUSH} --name walk": "a module needs a name of its own",
        "model push gait.onnx": "is a module in the registry",
        "model pull gait --onnx": "train it first",
        "serve gait": "train it first",
        "submit job.yaml --name gait": "is a module in the registry",
        "submit job.yaml --set model.module=gait:7": "no version 7",
        "submit job.yaml --set model.module=gait.py": "NAME:TAG",
        "sim job.yaml": "only a job that is submitted",
    }.items():
        assert reason in output_of(terminal, command, 1 if "pull" in command else 2), command
    assert listed(terminal) == ["gait:1"] and output_of(terminal, "model key") == key


def test_keys_of_openssh_and_with_a_passphrase_are_read():
    key = code_signing.load_private_key(code_signing.generate_key_pem())
    locked = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret"))
    for content in (locked, key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())):
        assert code_signing.public_key_line(
            code_signing.load_private_key(content, lambda: "secret")
        ) == code_signing.public_key_line(key)
    with pytest.raises(ValueError, match="passphrase"):
        code_signing.load_private_key(locked)
    with pytest.raises(ValueError, match="not an Ed25519 key"):
        code_signing.load_private_key(
            Ed448PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        )
