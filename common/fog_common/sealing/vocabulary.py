"""Limits, checks and encrypts the vocabulary of a job that trains on tabular data (ADR 60).

The *vocabulary* lists the *words* of each categorical column, which are the values that it can take. They come from a
node's data, so they are sealed (encrypted and authenticated) on both of their ways through the broker. A node sends
them to the coordinator in its `ExampleSummary`, the description of its training data. The coordinator sends them to all
nodes of the job in `Inputs`, the agreed description of the model's inputs. Either of the two is a *schema* here.
"""

from __future__ import annotations

from typing import Final, TypeVar

import msgspec
from blake3 import blake3
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.crypto.cipher import KEY_BYTES, NONCE_BYTES, TAG_BYTES, Primitives
from fog_common.errors import WireError
from fog_common.identity.envelopes import open_envelope, seal_envelope
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_common.wire.types import CipherName, ShortStrs

Vocabulary = tuple[ShortStrs, ...]
"""The words of each column. A column that is not categorical has an empty tuple."""
JobIdentity = tuple[str, float]
"""A job's id and the time at which it was submitted."""
MAX_WORDS: Final = 1000
"""This limit and MAX_VOCABULARY_BYTES apply to all columns together."""
MAX_VOCABULARY_BYTES: Final = 32_000
MAX_WORD_LENGTH: Final = 128
VOCABULARY_KEY_CONTEXT: Final = b"foglearn key of a vocabulary"
_CIPHER: Final[CipherName] = "chacha20-poly1305"
_Schema = TypeVar("_Schema", ExampleSummary, Inputs)


def vocabulary_of(schema: ExampleSummary | Inputs) -> Vocabulary:
    return tuple(column.words for column in schema.columns or ())


def with_vocabulary(schema: _Schema, words: Vocabulary | None) -> _Schema:
    """Return the schema with these words in its columns, or without any words if `words` is None."""
    if schema.columns is UNSET:
        return schema
    no_words: Vocabulary = ((),) * len(schema.columns)
    columns_with_words = zip(schema.columns, words or no_words, strict=True)
    return replace(
        schema,
        columns=tuple(replace(column, words=column_words) for column, column_words in columns_with_words),
        vocabulary=UNSET,
    )


def vocabulary_limit_error(words: Vocabulary) -> str | None:
    """Return which limit a vocabulary exceeds, or None. The text never reveals a word."""
    all_words = [word for column in words for word in column]
    if len(all_words) > MAX_WORDS:
        return f"{len(all_words)} words, and a job takes at most {MAX_WORDS}"
    if (longest := max(map(len, all_words), default=0)) > MAX_WORD_LENGTH:
        return f"a word of {longest} characters, and a job takes at most {MAX_WORD_LENGTH}"
    size = sum(len(word.encode()) for word in all_words)
    if size > MAX_VOCABULARY_BYTES:
        return f"{size} bytes of words, and a job takes at most {MAX_VOCABULARY_BYTES}"
    return None


def check_vocabulary(schema: ExampleSummary | Inputs, words: Vocabulary) -> None:
    """Raise WireError unless words from another node fit these columns and are within the limits."""
    # A categorical column has the kind "word".
    kinds = [column.kind for column in schema.columns or ()]
    fits_columns = len(words) == len(kinds) and all(
        kind == "word" or not column_words for kind, column_words in zip(kinds, words, strict=True)
    )
    if not fits_columns:
        raise WireError("its words are not those of its columns")
    if any(len(set(column_words)) < len(column_words) or "" in column_words for column_words in words):
        raise WireError("one of its words is empty or repeated")
    if reason := vocabulary_limit_error(words):
        raise WireError(f"it has {reason}")


# -- from a node to the coordinator ------------------------------------------------------------


def seal_example_vocabulary(
    keys: IdentityKeys, coordinator: CertificateHolder, job: JobIdentity, examples: ExampleSummary
) -> ExampleSummary:
    """Return the summary with its words moved into an envelope that only the coordinator can open."""
    envelope = seal_envelope(keys, coordinator, _purpose(job), msgspec.msgpack.encode(vocabulary_of(examples)))
    return replace(with_vocabulary(examples, None), vocabulary=envelope)


def open_example_vocabulary(keys: IdentityKeys, node: str, job: JobIdentity, examples: ExampleSummary) -> Vocabulary:
    """Decrypt and check the words from `seal_example_vocabulary`.

    Raises WireError unless `node` sealed them for this job.
    """
    if examples.vocabulary is UNSET:
        raise WireError("its words are not sealed", "wrong_seal")
    # The expected sender is given as the name and the kind in its certificate.
    return _decode_vocabulary(examples, open_envelope(keys, examples.vocabulary, _purpose(job), (node, "node")))


# -- from the coordinator to the nodes ---------------------------------------------------------


def vocabulary_key(keys: IdentityKeys, job: JobIdentity) -> bytes:
    """Derive the key of a job's vocabulary from the coordinator's own key.

    A coordinator that has lost its stored state can therefore still decrypt the `Inputs` that the nodes send back.
    """
    return keys.derive_secret(" ".join(_purpose(job)))


def seal_input_vocabulary(primitives: Primitives, key: bytes, inputs: Inputs) -> Inputs:
    """Return the inputs with their words encrypted.

    The nonce is derived from the words, so the same words give the same ciphertext in every process of the coordinator.
    """
    plaintext = msgspec.msgpack.encode(vocabulary_of(inputs))
    nonce = blake3(plaintext, key=primitives.derive_key(key, b"nonce")).digest()[:NONCE_BYTES]
    ciphertext = bytearray(len(plaintext) + TAG_BYTES)
    primitives.cipher(_CIPHER, key).seal_into(nonce, plaintext, b"", ciphertext)
    return replace(with_vocabulary(inputs, None), vocabulary=nonce + bytes(ciphertext))


def open_input_vocabulary(primitives: Primitives, key: bytes, inputs: Inputs) -> Inputs:
    """Decrypt the result of `seal_input_vocabulary`. Raises WireError for a wrong key or for words that do not fit."""
    if inputs.vocabulary is UNSET:
        return inputs
    if len(key) != KEY_BYTES or len(inputs.vocabulary) < NONCE_BYTES + TAG_BYTES:
        raise WireError("its vocabulary cannot be opened", "wrong_seal")
    nonce, ciphertext = inputs.vocabulary[:NONCE_BYTES], inputs.vocabulary[NONCE_BYTES:]
    plaintext = primitives.cipher(_CIPHER, key).open(nonce, ciphertext, b"")
    return with_vocabulary(inputs, _decode_vocabulary(inputs, plaintext))


def _purpose(job: JobIdentity) -> tuple[str, ...]:
    """Return the context to which a key or an envelope is bound, so that it is useless for anything else."""
    job_id, submitted_at = job
    return "vocabulary", job_id, repr(float(submitted_at))


def _decode_vocabulary(schema: ExampleSummary | Inputs, content: bytes) -> Vocabulary:
    try:
        words = msgspec.msgpack.decode(content, type=Vocabulary)
    except (msgspec.MsgspecError, UnicodeError):
        raise WireError("its words cannot be read") from None
    check_vocabulary(schema, words)
    return words
