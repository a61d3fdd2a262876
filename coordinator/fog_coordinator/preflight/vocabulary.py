"""The vocabulary of a job whose tables hold words, and the layout of a model whose width follows from it (ADR 60). Pure."""

from __future__ import annotations

from fog_common.errors import ConfigError, WireError
from fog_common.identity.interfaces import Keys
from fog_common.sealing.vocabulary import Vocabulary, check_words, opened_words, words_of
from fog_common.wire.data.inputs import ExampleSet, Inputs
from fog_coordinator.preflight.consistency import example_sets, raw_inputs
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.nodes.node_table import Registry
from fog_learning.core.model_card import shared_layout
from fog_learning.data.tables.columns import fleet_vocabulary, is_widened, kinds_of, model_for, widened
from fog_learning.models import resolve_model


def encoded_inputs(job: Job, registry: Registry, keys: Keys | None) -> Inputs | None:
    """Make the inputs of a job whose preflight has passed; None if its columns are plain numbers. ConfigError if it has no usable vocabulary."""
    sets = example_sets(job, registry)
    told = sets.get("", {})
    if not any(examples.columns for examples in told.values()):
        return None
    raw = raw_inputs(job, sets)
    words = (_words(job, node, examples, keys) for node, examples in told.items())
    return widened(raw, fleet_vocabulary(raw.features, kinds_of(raw), words))


def _words(job: Job, node: str, examples: ExampleSet, keys: Keys | None) -> Vocabulary:
    try:
        if job.sealed and keys is not None and "word" in kinds_of(examples):
            return opened_words(keys, node, (job.id, job.submitted_at), examples)
        check_words(examples, words := words_of(examples))
        return words
    except WireError as error:
        raise ConfigError(f"the vocabulary of {node} is refused: {error}; submit the job again, or leave the node out") from None


def note_layout(entry: Entry) -> None:
    """Replace the layout that the workers have told, which is that of a model as wide as a raw row."""
    job, file = entry.job, entry.file
    if not (is_widened(job.inputs) and entry.method.gives_model):
        return
    try:
        shapes = resolve_model(model_for(file.model, job.inputs), None, job.classes.outputs if job.classes else None).parameter_shapes()
    except ConfigError:  # a job was taken over before any worker had told its classes
        job.layout = ""
        return
    job.layout = shared_layout(file, {name: ("F64" if file.train.dtype == "float64" else "F32", shape) for name, shape in shapes.items()})
