"""Words from another node are opened only by their receiver, and checked."""

from __future__ import annotations

import pytest

from fog_common.errors import WireError
from fog_common.sealing.vocabulary import (
    open_example_vocabulary,
    open_input_vocabulary,
    seal_example_vocabulary,
    seal_input_vocabulary,
    vocabulary_key,
)
from fog_common.wire.data.inputs import ExampleSummary, InputColumn, Inputs, NodeColumn
from fog_sim.identities import SimKeys

NODE, COORDINATOR, JOB = SimKeys("pi-1", "node", 0), SimKeys("coordinator", "coordinator", 0), ("a", 1.5)


def sealed_summary(*columns: NodeColumn) -> ExampleSummary:
    return seal_example_vocabulary(
        NODE, COORDINATOR.local_holder, JOB, ExampleSummary((len(columns),), columns=columns)
    )


def test_a_vocabulary_opens_only_if_sealed_by_its_node_for_its_job() -> None:
    column = NodeColumn("word", words=("attic",))
    examples = sealed_summary(column)
    assert open_example_vocabulary(COORDINATOR, "pi-1", JOB, examples) == (("attic",),) and examples.columns == (
        NodeColumn("word"),
    )
    for node, job, given in (
        ("pi-2", JOB, examples),
        ("pi-1", ("a", 2.5), examples),
        ("pi-1", JOB, ExampleSummary((1,), columns=(column,))),
    ):
        with pytest.raises(WireError):
            open_example_vocabulary(COORDINATOR, node, job, given)


@pytest.mark.parametrize(
    ("column", "copies", "expected"),
    [
        (NodeColumn("number", words=("a",)), 1, "not those of its columns"),
        (NodeColumn("word", words=("a", "a")), 1, "empty or repeated"),
        (NodeColumn("word", words=("a" * 129,)), 1, "cannot be read"),
        (NodeColumn("word", words=tuple(map(str, range(600)))), 2, "1200 words"),
    ],
)
def test_unfit_words_are_refused(column: NodeColumn, copies: int, expected: str) -> None:
    with pytest.raises(WireError, match=expected):
        open_example_vocabulary(COORDINATOR, "pi-1", JOB, sealed_summary(*[column] * copies))


def test_the_vocabulary_in_a_table_opens_only_with_the_key_of_its_job() -> None:
    inputs, key, primitives = (
        Inputs((1,), columns=(InputColumn("w", "word", ("attic",)),)),
        vocabulary_key(COORDINATOR, JOB),
        NODE.primitives,
    )
    sealed = seal_input_vocabulary(primitives, key, inputs)
    assert "attic" not in repr(sealed) and open_input_vocabulary(primitives, key, sealed) == inputs
    for other in (vocabulary_key(COORDINATOR, ("a", 2.5)), b""):
        with pytest.raises(WireError):
            open_input_vocabulary(primitives, other, sealed)
