"""The words of a job's columns: their limits, and their sealed ways from a node to the coordinator and back (ADR 60). Pure."""

from __future__ import annotations

from typing import Final, TypeVar

import msgspec
from blake3 import blake3
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.crypto.cipher import KEY_BYTES, NONCE_BYTES, TAG_BYTES, Primitives
from fog_common.errors import WireError
from fog_common.identity.envelopes import packed, unpacked
from fog_common.identity.interfaces import Holder, Keys
from fog_common.wire.data.inputs import ExampleSet, Inputs
from fog_common.wire.types import CipherName, Words

Vocabulary = tuple[Words, ...]
"""The words of each column; () for a column of another kind."""
JobName = tuple[str, float]
"""(id, submitted_at)"""
MOST_WORDS: Final = 1000
"""In all columns together, as is MOST_BYTES."""
MOST_BYTES: Final = 32_000
LONGEST_WORD: Final = 128
KEY_WRAPPING: Final = b"foglearn key of a vocabulary"
_CIPHER: Final[CipherName] = "chacha20-poly1305"
_Described = TypeVar("_Described", ExampleSet, Inputs)


def words_of(described: ExampleSet | Inputs) -> Vocabulary:
    return tuple(column.words for column in described.columns or ())


def with_words(described: _Described, words: Vocabulary | None) -> _Described:
    """Put these words into the columns; None takes them out."""
    if described.columns is UNSET:
        return described
    every = zip(described.columns, words or ((),) * len(described.columns), strict=True)
    return replace(described, columns=tuple(replace(column, words=own) for column, own in every), vocabulary=UNSET)


def excess(words: Vocabulary) -> str | None:
    """Say how a vocabulary is beyond the limits, without naming a word; None if it is within them."""
    every = [word for column in words for word in column]
    if len(every) > MOST_WORDS:
        return f"{len(every)} words, and a job takes at most {MOST_WORDS}"
    if (longest := max(map(len, every), default=0)) > LONGEST_WORD:
        return f"a word of {longest} characters, and a job takes at most {LONGEST_WORD}"
    size = sum(len(word.encode()) for word in every)
    return f"{size} bytes of words, and a job takes at most {MOST_BYTES}" if size > MOST_BYTES else None


def check_words(described: ExampleSet | Inputs, words: Vocabulary) -> None:
    """Raise WireError unless words from another node can be those of these columns."""
    kinds = [column.kind for column in described.columns or ()]
    if len(words) != len(kinds) or any(own and kind != "word" for kind, own in zip(kinds, words, strict=True)):
        raise WireError("its words are not those of its columns")
    if any(len(set(own)) < len(own) or "" in own for own in words):
        raise WireError("one of its words is empty or repeated")
    if why := excess(words):
        raise WireError(f"it has {why}")


# -- from a node to the coordinator ------------------------------------------------------------


def sealed_examples(keys: Keys, coordinator: Holder, job: JobName, examples: ExampleSet) -> ExampleSet:
    """Move the words into a parcel for the coordinator."""
    parcel = packed(keys, coordinator, _purpose(job), msgspec.msgpack.encode(words_of(examples)))
    return replace(with_words(examples, None), vocabulary=parcel)


def opened_words(keys: Keys, node: str, job: JobName, examples: ExampleSet) -> Vocabulary:
    """Open and check the words of `sealed_examples`. WireError unless that node has sealed them for this job."""
    if examples.vocabulary is UNSET:
        raise WireError("its words are not sealed", "wrong_seal")
    return _decoded(examples, unpacked(keys, examples.vocabulary, _purpose(job), (node, "node")))


# -- from the coordinator to the nodes ---------------------------------------------------------


def vocabulary_key(keys: Keys, job: JobName) -> bytes:
    """Derive the key from the coordinator's own, so that a coordinator without its journal still opens the tables that nodes return."""
    return keys.secret(" ".join(_purpose(job)))


def sealed_inputs(primitives: Primitives, key: bytes, inputs: Inputs) -> Inputs:
    """Encrypt the words. The nonce follows from them, so the same words give the same table in every process of the coordinator."""
    plain = msgspec.msgpack.encode(words_of(inputs))
    nonce, sealed = blake3(plain, key=primitives.derived(key, b"nonce")).digest()[:NONCE_BYTES], bytearray(len(plain) + TAG_BYTES)
    primitives.cipher(_CIPHER, key).seal_into(nonce, plain, b"", sealed)
    return replace(with_words(inputs, None), vocabulary=nonce + bytes(sealed))


def opened_inputs(primitives: Primitives, key: bytes, inputs: Inputs) -> Inputs:
    """Undo `sealed_inputs`. WireError for another key, and for words that do not fit."""
    if inputs.vocabulary is UNSET:
        return inputs
    if len(key) != KEY_BYTES or len(inputs.vocabulary) < NONCE_BYTES + TAG_BYTES:
        raise WireError("its vocabulary cannot be opened", "wrong_seal")
    plain = primitives.cipher(_CIPHER, key).open(inputs.vocabulary[:NONCE_BYTES], inputs.vocabulary[NONCE_BYTES:], b"")
    return with_words(inputs, _decoded(inputs, plain))


def _purpose(job: JobName) -> tuple[str, ...]:
    return "vocabulary", job[0], repr(float(job[1]))


def _decoded(described: ExampleSet | Inputs, content: bytes) -> Vocabulary:
    try:
        words = msgspec.msgpack.decode(content, type=Vocabulary)
    except (msgspec.MsgspecError, UnicodeError):
        raise WireError("its words cannot be read") from None
    check_words(described, words)
    return words
