"""A node unpacks only the projects that its policy trusts, and only where a task runs the Learner or the Strategy."""

from __future__ import annotations

import io
import zipfile
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from fog_agent.shared.module_trust import ModuleTrust
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.shared.policy import Policy, with_needed_files
from fog_agent.worker.backend_choice import open_initial_backend
from fog_common.bus.base import BrokerConfig
from fog_common.crypto import code_signing
from fog_common.errors import ConfigError, Refused
from fog_common.files.folder import FolderFileStore
from fog_common.files.project_archive import pack, unpack
from fog_common.files.store import stored_file
from fog_common.runtime.machine import Peer
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.files.projects import STRATEGY_NOT_ALLOWED, ShippedProject
from fog_learning.validation.job_reader import job_from

ADA, EVE = (code_signing.load_private_key(code_signing.generate_key_pem()) for _ in range(2))
TRUST = ModuleTrust(keys=(code_signing.public_key_line(ADA) + " ada",))
ARCHIVE = pack({"train.py": b"import parts.steps\n", "parts/steps.py": b""})
UNSIGNED = ShippedProject(file=stored_file(ARCHIVE), entry="import train:Line")
SIGNED = code_signing.sign_code(UNSIGNED, ADA)
BASE = stored_file(b"base")


def desired(project: ShippedProject | None, role: str = "trainer", where: str = "federated", **keys: Any) -> DesiredJob:
    learner = {
        "import": "train:Line",
        "shipped": project,
        "weight_files": {"base:1": BASE},
        "roles": ["trainer"],
        **keys,
    }
    spec = {
        "name": "j",
        "method": {"name": "fedavg"},
        "learner": msgspec.to_builtins(learner),
        "evaluation": {"where": where},
    }
    task = Peer(role, role, 0 if role == "trainer" else -1, "pi-1", "home", "edge")
    return DesiredJob("j", spec, Placement("j", 1, "", (task,)), files=(UNSIGNED.file, BASE))


def options(state: Path, job: DesiredJob, trust: ModuleTrust = TRUST, allow_models: tuple[str, ...] = ()) -> Any:
    """Return the options with which the worker opens its backend."""
    setup = WorkerSetup(
        "pi-1", "home", "edge", "main", BrokerConfig(), str(state), "j", 1, modules=trust, allow_models=allow_models
    )
    return open_initial_backend(setup, job_from(job.spec), job)


@pytest.fixture(autouse=True)
def _stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr("fog_agent.worker.backend_choice.open_backend", lambda *_, **given: given)
    (tmp_path / "files").mkdir()
    FolderFileStore.in_state_dir(tmp_path).path(UNSIGNED.file.digest).write_bytes(ARCHIVE)


def test_each_worker_gets_the_trusted_files_and_no_others(tmp_path: Path):
    for project, trust in ((SIGNED, TRUST), (UNSIGNED, ModuleTrust(digests=(UNSIGNED.digest,)))):
        given = options(tmp_path, desired(project), trust)
        folder = given["project"]
        assert {path.name: path.read_bytes() for path in folder.rglob("*.py")} == {
            "train.py": b"import parts.steps\n",
            "steps.py": b"",
        }
        assert given["weights"] == {"base": str(tmp_path / "files" / BASE.digest)}
        (folder / "train.py").write_text("altered")
        (folder / "numpy.py").write_text("added")


@pytest.mark.parametrize(
    ("job", "reason"),
    [
        (desired(UNSIGNED), f"is unsigned; submit it signed, or add {UNSIGNED.digest}"),
        (desired(code_signing.sign_code(UNSIGNED, EVE)), "a key that this node does not trust; add ssh-ed25519"),
        (desired(replace(code_signing.sign_code(UNSIGNED, EVE), key=SIGNED.key)), "does not match its signature"),
        (desired(replace(SIGNED, file=stored_file(b"other"))), "does not match its signature"),
        (
            desired(replace(SIGNED, entry="import train:Other"), **{"import": "train:Other"}),
            "does not match its signature",
        ),
        (desired(SIGNED, **{"import": "train:Other"}), "another entry point"),
        (desired(SIGNED, **{"import": "", "flower": "train:Line"}), "another entry point"),
        (desired(UNSIGNED, roles=["nobody"]), "is unsigned"),
        (desired(UNSIGNED, "server", "central"), "is unsigned"),
    ],
    ids=["unsigned", "stranger", "signature", "file", "entry", "section", "kind", "roles", "evaluating server"],
)
def test_untrusted_code_is_not_unpacked(tmp_path: Path, job: DesiredJob, reason: str):
    with pytest.raises((Refused, ConfigError), match=reason):
        options(tmp_path, job)
    assert not (tmp_path / "jobs").exists()


def test_a_listed_digest_holds_for_one_entry_point():
    assert ModuleTrust(digests=(UNSIGNED.digest, UNSIGNED.file.digest)).project_refusal(
        replace(UNSIGNED, entry="import train:Other")
    )


def test_an_archive_that_was_altered_on_the_disk_is_not_unpacked(tmp_path: Path):
    FolderFileStore.in_state_dir(tmp_path).path(UNSIGNED.file.digest).write_bytes(ARCHIVE.replace(b"import", b"IMPORT"))
    with pytest.raises(Refused, match="is altered"):
        options(tmp_path, desired(SIGNED))
    assert not (tmp_path / "jobs").exists()


def test_a_path_in_the_job_never_becomes_the_project(tmp_path: Path):
    job = desired(None)
    job.spec["learner"]["project"] = str(tmp_path)
    with pytest.raises(Refused, match="was not shipped"):
        options(tmp_path, job)
    assert options(tmp_path, job, allow_models=("train",))["project"] is None


def test_a_server_that_does_not_evaluate_neither_trusts_nor_fetches(tmp_path: Path):
    server, trainer = desired(SIGNED, "server"), desired(SIGNED)
    assert not Policy().refusal("pi-1", server) and "does not trust" in Policy().refusal("pi-1", trainer)
    assert [with_needed_files(job, "pi-1").files for job in (server, trainer)] == [(), trainer.files]
    given = options(tmp_path, server, ModuleTrust(), ("train",))
    assert "project" not in given and not given["allow_models"]


def with_strategy(job: DesiredJob, project: ShippedProject | None, **keys: Any) -> DesiredJob:
    section = {"import": "train:Line", "shipped": project, "roles": ["server"], **keys}
    return replace(job, spec={**job.spec, "strategy": msgspec.to_builtins(section)})


STRATEGY = replace(UNSIGNED, entry="strategy train:Line")


def test_only_the_root_trusts_and_fetches_a_strategy():
    strategy_project = replace(STRATEGY, file=stored_file(b"another folder"))
    server, trainer = (
        replace(with_strategy(desired(SIGNED, role), strategy_project), files=(SIGNED.file, strategy_project.file))
        for role in ("server", "trainer")
    )
    assert Policy(modules=TRUST).refusal("pi-1", server).startswith(STRATEGY_NOT_ALLOWED) and not Policy(
        modules=TRUST
    ).refusal("pi-1", trainer)
    assert [with_needed_files(job, "pi-1").files for job in (server, trainer)] == [
        (strategy_project.file,),
        (SIGNED.file,),
    ]
    shared = with_strategy(desired(SIGNED, "server"), STRATEGY)
    assert with_needed_files(shared, "pi-1").files == (SIGNED.file,)


@pytest.mark.parametrize(
    ("project", "keys", "reason"),
    [
        (STRATEGY, {"roles": ["nobody"]}, "is unsigned"),
        (SIGNED, {}, "another entry point"),
        (replace(SIGNED, entry=STRATEGY.entry), {}, "does not match its signature"),
        (code_signing.sign_code(STRATEGY, ADA), {"import": "train:Other"}, "another entry point"),
    ],
    ids=["roles", "a Learner's project", "a Learner's signature", "section"],
)
def test_an_untrusted_strategy_is_not_unpacked(
    tmp_path: Path, project: ShippedProject, keys: dict[str, Any], reason: str
):
    with pytest.raises((Refused, ConfigError), match=reason):
        options(tmp_path, with_strategy(desired(SIGNED, "server"), project, **keys))
    assert not (tmp_path / "jobs").exists()


def test_a_path_in_the_job_never_becomes_the_project_of_a_strategy(tmp_path: Path):
    job = with_strategy(desired(SIGNED, "server"), None)
    job.spec["strategy"]["project"] = str(tmp_path)
    with pytest.raises(Refused, match="not among the installed modules that are allowed"):
        options(tmp_path, job)._strategy.start()


def deflated() -> bytes:
    with zipfile.ZipFile(buffer := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("zeros", bytes(1000))
    return buffer.getvalue()


@pytest.mark.parametrize("case", ["../out.py", "a/../../out.py", "absolute", "compressed", "no zip", "too large"])
def test_a_malformed_archive_writes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str):
    monkeypatch.setattr("fog_common.files.project_archive.MAX_PROJECT_BYTES", 2000)
    odd = {
        "absolute": pack({str(tmp_path / "out.py"): b""}),
        "compressed": deflated(),
        "no zip": b"text",
        "too large": pack({"a": bytes(2001)}),
    }
    (tmp_path / "archive").write_bytes(content := odd.get(case) or pack({case: b""}))
    with pytest.raises(Refused, match="cannot be unpacked"):
        unpack(replace(UNSIGNED, file=stored_file(content)), tmp_path / "archive", tmp_path / "project")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["archive", "files"]
