"""Which assignments a worker accepts as authentic, with real certificates."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.desired_job_verifier import DesiredJobVerifier
from fog_common.bus.base import BrokerConfig
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.keyring import Keyring
from fog_common.runtime.machine import Peer
from fog_common.sealing.signed_tables import JOB_KEY_CONTEXT, fields_digest, grant_bytes_to_sign, signed_fields
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.serving.deployment import Deployment, Export, Release, StoredFile
from support.identities import keyring
from support.serving import SIGNATURE

CA = CertificateAuthority.new("main")
COORDINATOR, PI, OTHER = keyring(CA, "coordinator", "coordinator"), keyring(CA, "pi"), keyring(CA, "other")
FILE, FORGED = StoredFile("a" * 64, 1), StoredFile("b" * 64, 1)
ROW = Peer(task="t", role="r", slot=0, node="pi", site="home", tier="edge", incarnation=1, since=1)
RELEASE = Release(1, Export("float32", FILE, SIGNATURE, flops=5))
TABLE = DesiredJob(
    "j", {"name": "j"}, Placement("j", 2, "t", (ROW,)), files=(FILE,), deployment=Deployment("m", RELEASE)
)


def granted(
    table: DesiredJob = TABLE,
    by: Keyring = COORDINATOR,
    to: Keyring = PI,
    secret: bytes = bytes(32),
    challenge: str = "",
) -> DesiredJob:
    """Return the assignment with a signed key grant, as it arrives over the wire."""
    grant = KeyGrant("aes-gcm", by.wrap(secret, to.local_holder, JOB_KEY_CONTEXT), by.certificate, challenge)
    grant = replace(
        grant,
        signature=by.sign(grant_bytes_to_sign(fields_digest(signed_fields(table)), table, to.local_holder.name, grant)),
    )
    return msgspec.msgpack.decode(msgspec.msgpack.encode(replace(table, grant=grant)), type=DesiredJob)


def verifier(keys: Keyring | None = PI, insecure: bool = False) -> DesiredJobVerifier:
    return DesiredJobVerifier(
        WorkerSetup("pi", "home", "edge", "main", BrokerConfig(insecure=insecure), "", "j", 1), keys and (lambda: keys)
    )


GOOD = granted()
FORGERIES: dict[str, DesiredJob] = {
    "spec": replace(GOOD, spec={"name": "j", "privacy": {"share_samples": True}}),
    "row": replace(GOOD, placement=replace(GOOD.placement, tasks=(replace(ROW, node="other"),))),
    "buddy": replace(GOOD, placement=replace(GOOD.placement, buddies={"t": "other"})),
    "view": replace(GOOD, placement=replace(GOOD.placement, view=9)),
    "file": replace(GOOD, files=(FORGED,)),
    "model": replace(GOOD, deployment=Deployment("m", replace(RELEASE, export=replace(RELEASE.export, whole=FORGED)))),
    "user": replace(GOOD, user="admin"),
    "age": replace(GOOD, age_s=1e6),
    "key": replace(GOOD, grant=replace(GOOD.grant, wrapped=OTHER.wrap(b"k" * 32, PI.local_holder, JOB_KEY_CONTEXT))),
    "signed by a node": granted(by=OTHER),
    "of another fleet": granted(by=keyring(CertificateAuthority.new("main"), "coordinator", "coordinator")),
    "for another node": granted(to=OTHER),
    "belongs to another job": granted(replace(TABLE, job="k")),
    "without its grant": replace(GOOD, grant=None),
}


@pytest.mark.parametrize("name", FORGERIES)
def test_a_forged_assignment_is_refused_with_a_reason_and_changes_nothing(name: str) -> None:
    worker = verifier()
    assert not worker.accept(0.0, FORGERIES[name]) and worker.sealer is None and len(worker.problems) == 1
    assert worker.accept(0.0, GOOD) and not worker.problems
    assert not worker.accept(0.0, FORGERIES[name]) and worker.problems


def test_stored_file_flags_and_new_default_fields_do_not_break_the_signature() -> None:
    assert verifier().accept(
        0.0, replace(GOOD, deployment=Deployment("m", RELEASE.mark_stored_files(lambda file: True)))
    )
    newer: Any = msgspec.defstruct("Newer", [("further", int, 0)], bases=(Placement,), frozen=True)
    digests = [
        fields_digest(signed_fields(replace(TABLE, placement=newer("j", 2, "t", (ROW,), further=value))))
        for value in (0, 1)
    ]
    assert digests[0] == fields_digest(signed_fields(TABLE)) != digests[1]


def test_a_replayed_assignment_does_not_restore_its_old_key() -> None:
    def key_name(worker: DesiredJobVerifier) -> bytes:
        return worker.sealer.seal("fog/v1/main/d2d/home/other/pi/bulk~j", b"", 0)[2:6]

    worker = verifier()
    assert worker.accept(0.0, GOOD) and worker.accept(0.0, granted(challenge=worker.challenge))
    assert worker.accept(0.0, granted(replace(TABLE, placement=replace(TABLE.placement, view=3)), secret=b"n" * 32))
    newest = key_name(worker)
    assert not worker.accept(0.0, GOOD) and key_name(worker) == newest


def test_a_new_worker_takes_no_key_that_was_granted_to_an_earlier_worker() -> None:
    earlier, worker = verifier(), verifier()
    assert (
        earlier.accept(0.0, GOOD)
        and earlier.accept(0.0, table := granted(challenge=earlier.challenge))
        and earlier.sealer.has_key
    )
    assert worker.accept(0.0, table) and not worker.sealer.has_key
    assert (
        not worker.accept(0.0, replace(table, grant=replace(table.grant, challenge=worker.challenge)))
        and not worker.sealer.has_key
    )


def test_only_an_insecure_node_accepts_an_unsealed_job_and_sealing_cannot_change_later() -> None:
    strict, lenient, bare = verifier(), verifier(insecure=True), verifier(None)
    assert not strict.accept(0.0, TABLE) and "`broker.insecure: true`" in strict.problems[0]
    assert lenient.accept(0.0, TABLE) and not lenient.accept(0.0, GOOD)
    assert not bare.accept(0.0, GOOD) and "`fogctl enroll pi`" in bare.problems[0] and bare.accept(0.0, TABLE)
    lenient = verifier(insecure=True)
    assert lenient.accept(0.0, GOOD) and not lenient.accept(0.0, TABLE)
