"""Merges the nodes' vocabularies before a job starts to train on a table with categorical columns (ADR 60).

A vocabulary lists the "words", or distinct values, of each such column. Every node reports its own in preflight. The
merged vocabulary decides the width of the model's input, and so its layout: the digest of its arrays' names, shapes and
types. This module does no I/O.
"""

from __future__ import annotations

from fog_common.errors import ConfigError, WireError
from fog_common.identity.interfaces import IdentityKeys
from fog_common.sealing.vocabulary import Vocabulary, check_vocabulary, open_example_vocabulary, vocabulary_of
from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_coordinator.preflight.consistency import example_sets, raw_inputs
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.core.model_card import shared_layout
from fog_learning.data.tables.columns import (
    column_kinds,
    encoding_changes_shape,
    merge_vocabularies,
    with_encoded_columns,
    with_encoded_input_shape,
)
from fog_learning.models import resolve_model


def encoded_inputs(job: Job, node_table: NodeTable, keys: IdentityKeys | None) -> Inputs | None:
    """Describe the model's inputs once the columns are encoded as numbers, for a job that has passed preflight.

    Return None if all columns are plain numbers already.

    `keys` decrypt the vocabularies of a sealed (end-to-end encrypted) job.

    Raises:
        ConfigError: The job has no usable vocabulary.
    """
    # The nodes report no examples, only an `ExampleSummary` of their shape, columns and statistics.
    summaries_by_dataset = example_sets(job, node_table)
    summary_by_node = summaries_by_dataset.get("", {})  # the empty key stands for the job's main data set
    if not any(summary.columns for summary in summary_by_node.values()):
        return None
    raw = raw_inputs(job, summaries_by_dataset)  # the inputs before encoding
    vocabularies = (_node_vocabulary(job, node, summary, keys) for node, summary in summary_by_node.items())
    return with_encoded_columns(raw, merge_vocabularies(raw.features, column_kinds(raw), vocabularies))


def _node_vocabulary(job: Job, node: str, examples: ExampleSummary, keys: IdentityKeys | None) -> Vocabulary:
    try:
        if job.sealed and keys is not None and "word" in column_kinds(examples):
            return open_example_vocabulary(keys, node, (job.id, job.submitted_at), examples)
        words = vocabulary_of(examples)
        check_vocabulary(examples, words)
        return words
    except WireError as error:
        raise ConfigError(
            f"the vocabulary of {node} is refused: {error}; submit the job again, or leave the node out"
        ) from None


def recompute_layout(entry: JobEntry) -> None:
    """Recompute the layout of a job in the coordinator's job table, now that its inputs are encoded.

    The layout that the workers reported is that of a model with one input per raw column.
    """
    job, job_file = entry.job, entry.file
    # `gives_model` is false for a learning method whose result is not a model with known tensors.
    if not (encoding_changes_shape(job.inputs) and entry.method.gives_model):
        return
    try:
        model_section = with_encoded_input_shape(job_file.model, job.inputs)
        output_count = job.classes.output_count if job.classes else None
        shapes = resolve_model(model_section, None, output_count).parameter_shapes()
    except ConfigError:  # the coordinator has rebuilt the job from the nodes' reports, which lack its classes so far
        job.layout = ""
        return
    dtype = "F64" if job_file.train.dtype == "float64" else "F32"
    # The layout leaves out the layers that each node keeps to itself.
    job.layout = shared_layout(job_file, {name: (dtype, shape) for name, shape in shapes.items()})
