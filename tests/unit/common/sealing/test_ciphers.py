from __future__ import annotations

from pathlib import Path
from typing import get_args

import pytest

from fog_common.crypto.aes_support import has_aes
from fog_common.crypto.cipher import KEY_BYTES, NONCE_BYTES, TAG_BYTES, choose_cipher
from fog_common.crypto.primitives import PRIMITIVES
from fog_common.errors import WireError
from fog_common.wire.types import CipherName


@pytest.mark.parametrize("name", get_args(CipherName))
def test_a_cipher_opens_only_its_own_bytes(name: CipherName) -> None:
    cipher, nonce, sealed = (
        PRIMITIVES.cipher(name, PRIMITIVES.random_bytes(KEY_BYTES)),
        bytes(NONCE_BYTES),
        bytearray(7 + TAG_BYTES),
    )
    cipher.seal_into(nonce, b"weights", b"head", sealed)
    assert b"weights" not in sealed and cipher.open(nonce, sealed, b"head") == b"weights"
    for altered, associated in ((sealed, b"other"), (sealed[1:], b"head"), (b"", b"head")):
        with pytest.raises(WireError, match="altered"):
            cipher.open(nonce, altered, associated)


@pytest.mark.parametrize(
    ("line", "cipher"),
    [
        ("Features\t: fp asimd evtstrm crc32 cpuid", "chacha20-poly1305"),  # Pi 4
        ("Features\t: fp asimd evtstrm aes pmull sha1 sha2 crc32 atomics", "aes-gcm"),  # Pi 5
        ("flags\t\t: fpu sse2 pclmulqdq aes avx", "aes-gcm"),
        ("isa\t\t: rv64imafdc", "chacha20-poly1305"),
    ],
)
def test_one_processor_without_aes_decides_the_cipher(tmp_path: Path, line: str, cipher: str) -> None:
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/cpuinfo").write_text(f"processor\t: 0\n{line}\n")
    assert choose_cipher([True, has_aes(tmp_path)]) == cipher
