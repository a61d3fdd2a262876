"""Words from another node are opened only by their receiver, and checked."""

from __future__ import annotations

import pytest

from fog_common.errors import WireError
from fog_common.sealing.vocabulary import opened_inputs, opened_words, sealed_examples, sealed_inputs, vocabulary_key
from fog_common.wire.data.inputs import ExampleSet, InputColumn, Inputs, NodeColumn
from fog_sim.identities import SimKeys

NODE, COORDINATOR, JOB = SimKeys("pi-1", "node", 0), SimKeys("coordinator", "coordinator", 0), ("a", 1.5)


def told(*columns: NodeColumn) -> ExampleSet:
    return sealed_examples(NODE, COORDINATOR.own, JOB, ExampleSet((len(columns),), columns=columns))


def test_words_count_only_from_their_node_for_their_job_and_sealed() -> None:
    column = NodeColumn("word", words=("attic",))
    examples = told(column)
    assert opened_words(COORDINATOR, "pi-1", JOB, examples) == (("attic",),) and examples.columns == (NodeColumn("word"),)
    for node, job, given in (("pi-2", JOB, examples), ("pi-1", ("a", 2.5), examples), ("pi-1", JOB, ExampleSet((1,), columns=(column,)))):
        with pytest.raises(WireError):
            opened_words(COORDINATOR, node, job, given)


@pytest.mark.parametrize(
    ("column", "copies", "said"),
    [
        (NodeColumn("number", words=("a",)), 1, "not those of its columns"),
        (NodeColumn("word", words=("a", "a")), 1, "empty or repeated"),
        (NodeColumn("word", words=("a" * 129,)), 1, "cannot be read"),
        (NodeColumn("word", words=tuple(map(str, range(600)))), 2, "1200 words"),
    ],
)
def test_unfit_words_are_refused(column: NodeColumn, copies: int, said: str) -> None:
    with pytest.raises(WireError, match=said):
        opened_words(COORDINATOR, "pi-1", JOB, told(*[column] * copies))


def test_the_vocabulary_in_a_table_opens_only_with_the_key_of_its_job() -> None:
    inputs, key, primitives = Inputs((1,), columns=(InputColumn("w", "word", ("attic",)),)), vocabulary_key(COORDINATOR, JOB), NODE.primitives
    sealed = sealed_inputs(primitives, key, inputs)
    assert "attic" not in repr(sealed) and opened_inputs(primitives, key, sealed) == inputs
    for other in (vocabulary_key(COORDINATOR, ("a", 2.5)), b""):
        with pytest.raises(WireError):
            opened_inputs(primitives, other, sealed)
