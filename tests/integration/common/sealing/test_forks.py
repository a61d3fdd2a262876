"""Sealing in processes that are forked from one spawner."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

FORKS = """
import os
from fog_common.crypto.primitives import PRIMITIVES
from fog_common.sealing.sealer import Sealer, job_key
key = job_key(PRIMITIVES, bytes(32))
for _ in range(3):
    if os.fork() == 0:
        sealer = Sealer(PRIMITIVES, "ada", "bulk~digits", 1)
        sealer.set_key(key, "aes-gcm")
        os.write(1, sealer.seal("fog/v1/main/d2d/hall/bob/ada/bulk~digits", bytes(16), 1)[-32:-16].hex().encode() + b" ")
        os._exit(0)
    os.wait()
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forks_of_one_spawner_share_no_key_stream() -> None:
    assert len(set(subprocess.run([sys.executable, "-c", FORKS], capture_output=True, check=True).stdout.split())) == 3
