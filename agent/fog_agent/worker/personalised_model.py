"""Writes a personalised model, one that is adapted to a single node's data, to a file that stays on that node.

A job asks for this with the key `own_models.to: nodes`. Both the real worker and the simulator use this module.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_common.disclosure import problem_of, wrap_problem
from fog_common.errors import OpError
from fog_common.runtime.effects import Compute
from fog_common.runtime.host.host import Host
from fog_common.system.durable_files import write_durably
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.control.personalised_models import owner_names
from fog_learning.core.backend import Backend, OpResult
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import job_for_group


def write_model(setup: WorkerSetup, name: str, content: bytes) -> None:
    """Write STATE_DIR/models/NAME.safetensors, which the agent never deletes.

    Raises:
        OSError: The file cannot be written, for example because the disk is full.
        FormatError: A model with an unknown format version already has this name.
    """
    from fog_learning.serving.results.result_file import check_replaceable

    file = Path(setup.state_dir, "models", f"{name}.safetensors")
    file.parent.mkdir(exist_ok=True)
    check_replaceable(file)
    write_durably(file, content)


def store_personalised_model(
    host: Host,
    job: JobFile,
    backend: Backend,
    desired: DesiredJob | None,
    compute: Compute,
    write: Callable[[str, bytes], None],
) -> OpResult:
    """Pack a task's personalised weights into a file, with a model card that describes their inputs and outputs.

    The task requests this in the way that it requests a tensor computation. Any failure is raised as OpError.

    Args:
        host: The runtime of the job's tasks on this node. It holds the values to which `compute.refs` refer.
        compute: The task's request. Its input "own" is the personalised weights, and "shared", if present, those that
            all nodes share.
        write: Stores the file durably under the name JOB. If the node holds several slots (numbered parts of the
            training data), the name is JOB.slot-N for all but the first.
    """
    from fog_learning.core.model_card import job_card, pack_personalised_model
    from fog_learning.data.scaling import scale_from_moments

    try:
        assert desired is not None
        node = host.me.node
        this_task = host.table.peers[compute.task]
        contents = {name: backend.encode(host.refs.value(compute.task, ref)) for name, ref in compute.refs.items()}
        output_count = None if backend.classes is None else backend.classes.output_count
        card = job_card(desired.job, job, output_count, desired.inputs)
        if backend.examples is not None and backend.examples.moments is not None:
            # The mean and variance of this node's features determine how the model's inputs are normalised.
            card = replace(card, scales={node: scale_from_moments(backend.examples.moments)})
        # A task without data has a negative slot.
        node_by_slot = {task.slot: node for task in host.table.peers.values() if task.node == node and task.slot >= 0}
        # The node's name for its first slot, and "slot-N" for the others.
        owner = owner_names(node_by_slot)[this_task.slot]
        name = desired.job if owner == node else f"{desired.job}.{owner}"
        model = job_for_group(job, this_task.model or "").model  # groups of nodes may train different architectures
        write(name, pack_personalised_model(card, node, model, contents["own"], contents.get("shared")))
    except Exception as error:
        # This code reads no training data (rows), so the text of the error may leave the node.
        raise OpError(
            wrap_problem("the node's personalised model cannot be stored: ", problem_of(error, reads_rows=False))
        ) from error
    return {}, {}
