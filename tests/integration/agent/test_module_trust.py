"""A node runs only the shipped modules that its policy trusts, whatever the coordinator says."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from fog_agent.shared.config import load_config
from fog_agent.shared.module_trust import ModuleTrust
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.shared.policy import Policy
from fog_agent.worker.backend_choice import open_initial_backend
from fog_common.bus.base import BrokerConfig
from fog_common.crypto import code_signing
from fog_common.errors import ConfigError, Refused
from fog_common.runtime.machine import Peer
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.files.modules import ShippedModule
from fog_learning.core.backend import Backend
from fog_learning.validation.job_reader import job_from
from support.shipped import importing_pids, module_file

ADA, EVE = (code_signing.load_private_key(code_signing.generate_key_pem()) for _ in range(2))
TRUST = ModuleTrust(keys=(code_signing.public_key_line(ADA) + " ada",))


def desired(module: Any, method: dict[str, Any] | None = None) -> DesiredJob:
    spec = {"name": "j", "method": method or {"name": "fedavg"}, "model": {"module": msgspec.to_builtins(module)}}
    return DesiredJob("j", spec, Placement("j", 1, "", (Peer("trainer-0", "trainer", 0, "pi-1", "home", "edge"),)))


def backend(
    path: Path, module: ShippedModule, trust: ModuleTrust = TRUST, method: dict[str, Any] | None = None
) -> Backend:
    """Open the backend of a worker whose store has this file under the module's digest."""
    (path.parent / "files").mkdir(exist_ok=True)
    (path.parent / "files" / module.file.digest).write_bytes(path.read_bytes())
    setup = WorkerSetup(
        "pi-1", "home", "edge", "main", BrokerConfig(), str(path.parent), "j", 1, modules=trust, allow_models=("gait",)
    )
    job = desired(module, method)
    return open_initial_backend(setup, job_from(job.spec), job)


@pytest.fixture(autouse=True)
def _unfrozen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gc.freeze", lambda: None)


@pytest.mark.parametrize(
    ("forged", "reason"),
    [
        (lambda module: module, "is unsigned"),
        (lambda module: code_signing.sign_code(module, EVE), "signed by a key that this node does not trust"),
        (
            lambda module: replace(code_signing.sign_code(module, EVE), key=code_signing.public_key_line(ADA)),
            "does not match its signature",
        ),
        (lambda module: replace(code_signing.sign_code(module, ADA), factory="Sizes"), "does not match its signature"),
        (
            lambda module: replace(code_signing.sign_code(replace(module, name="other"), ADA), name="gait"),
            "does not match its signature",
        ),
        (
            lambda module: replace(
                code_signing.sign_code(module, ADA), signature=ADA.sign(module.signed_bytes.partition(b"\n")[2]).hex()
            ),
            "does not match",
        ),
    ],
)
def test_a_module_without_a_trusted_signature_does_not_run_and_is_named(
    tmp_path: Path, forged: Callable[[ShippedModule], ShippedModule], reason: str
):
    path, module = module_file(tmp_path)
    with pytest.raises(Refused, match=f"module gait:1 .*{module.file.digest[:12]}.*{reason}"):
        backend(path, forged(module))
    assert not importing_pids(tmp_path)


def test_a_module_that_is_altered_by_a_byte_does_not_run_under_either_digest(tmp_path: Path):
    module = code_signing.sign_code(module_file(tmp_path, "#a")[1], ADA)
    path, altered = module_file(tmp_path, "#b")
    for trust in (TRUST, ModuleTrust(digests=(module.file.digest,))):
        with pytest.raises(Refused, match=r"module gait:1 .* is altered"):
            backend(path, module, trust)
        with pytest.raises(Refused, match="module gait:1"):
            backend(path, replace(module, file=altered.file), trust)
    assert not importing_pids(tmp_path)


def test_only_the_verified_bytes_run_and_shadow_no_installed_module(tmp_path: Path):
    path, module = module_file(tmp_path)
    opened, search = backend(path, code_signing.sign_code(replace(module, name="sched"), ADA)), list(sys.path)
    (tmp_path / "files" / module.file.digest).write_text("raise RuntimeError('swapped')")
    assert opened.preflight() == [] and importing_pids(tmp_path)
    assert hasattr(__import__("sched"), "scheduler") and sys.path == search


def test_a_trusted_digest_needs_no_signature_and_the_module_can_be_cut(tmp_path: Path):
    path, module = module_file(tmp_path)
    assert (
        backend(path, module, ModuleTrust(digests=(module.file.digest,)), {"name": "fcddt", "cut": 1}).preflight() == []
    )


@pytest.mark.parametrize(
    ("more", "factory", "reason"),
    [
        ("", "system", "neither a torch.nn.Module nor a function of that module's own"),
        ("", "Absent", "has no Absent"),
        ("import absent", "Net", "No module named 'absent'"),
        ("raise SystemExit(3)", "Net", "SystemExit: 3"),
    ],
)
def test_a_trusted_file_that_makes_no_model_is_a_problem_of_the_preflight(
    tmp_path: Path, more: str, factory: str, reason: str
):
    path, module = module_file(tmp_path, more)
    (problem,) = backend(path, replace(module, factory=factory), ModuleTrust(digests=(module.file.digest,))).preflight()
    assert reason in problem and "gait:1" in problem


def test_the_daemon_trusts_nothing_by_default_and_refuses_malformed_modules(tmp_path: Path):
    module = code_signing.sign_code(module_file(tmp_path)[1], ADA)
    assert "does not trust" in Policy().refusal("pi-1", desired(module))
    good = msgspec.to_builtins(module)
    for nonsense in (
        None,
        3,
        [],
        {**good, "key": "ssh-ed25519"},
        {**good, "signature": ""},
        {**good, "file": {"digest": "../x", "size_bytes": 1}},
    ):
        assert Policy(modules=TRUST).refusal("pi-1", desired(nonsense)).startswith("model.module must be")


def test_the_daemon_checks_trust_without_importing_cryptography(tmp_path: Path):
    script = (
        "import sys, msgspec, fog_agent.app, fog_agent.daemon.service; from fog_agent.shared.policy import Policy, "
        "DesiredJob\npolicy, job = msgspec.json.decode(sys.argv[1], type=tuple[Policy, DesiredJob])\n"
        "sys.exit(policy.refusal('pi-1', job) or 'cryptography' in sys.modules)"
    )
    argument = msgspec.json.encode(
        (Policy(modules=TRUST), desired(code_signing.sign_code(module_file(tmp_path)[1], ADA)))
    )
    subprocess.run([sys.executable, "-c", script, argument], check=True)


def test_a_key_that_is_cut_short_is_an_error_of_the_configuration(tmp_path: Path):
    (tmp_path / "agent.yaml").write_text(
        f"node: pi-1\npolicy: {{modules: {{keys: [{code_signing.public_key_line(ADA)[:-1]}]}}}}\n"
    )
    with pytest.raises(ConfigError, match="fogctl model key"):
        load_config(tmp_path / "agent.yaml")
