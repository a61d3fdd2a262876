"""Predicts the codecs that `compression.up: auto` starts with, and the sizes of each node's messages under them."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from msgspec.structs import replace

from fog_common.runtime.machine import Peer
from fog_common.wire.facts import NodeLink
from fog_coordinator.planning.training_cost import compute_s
from fog_learning.compression.auto.chooser import SchemeChooser
from fog_learning.core.costs.codec_sizes import payload_bytes
from fog_learning.core.costs.demands import Phase, Requirements
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile


def planned_chooser(
    file: JobFile, value_count: int, training: Phase, roster: Sequence[NodeProfile]
) -> SchemeChooser | None:
    """Return a chooser that has given each slot its first codec, or None unless the job has `up: auto`."""
    if (chooser := SchemeChooser.from_job(file)) is None or not (value_count and roster):
        return None
    chooser.value_count = value_count
    for slot, profile in enumerate(roster):
        facts = profile.effective_facts
        chooser.add_peer(
            Peer(f"trainer-{slot}", "trainer", slot, profile.node, facts.site, facts.tier, link=NodeLink.of(facts))
        )
        # The chooser expects measured training times. None exist yet, so give it the modelled one.
        chooser.slots[slot].link.recent_compute_s = [compute_s(training, profile)]
    chooser.assign_new_slots()
    return chooser


def with_codecs(option: Requirements, chooser: SchemeChooser) -> Requirements:
    """Shrink the updates and the models of a star, which are the messages of its two phases."""
    schemes = {state.node: chooser.schemes_for(slot) for slot, state in chooser.slots.items()}
    count, width = chooser.value_count, chooser.value_bytes
    ratios = {
        scheme: payload_bytes(scheme, [(count,)], width) / (count * width) for scheme in set().union(*schemes.values())
    }
    cycle = list(option.cycle)
    for direction, phase in enumerate(cycle[:2]):
        sizes = {node: phase.bytes * ratios[pair[direction]] for node, pair in schemes.items()}
        cycle[direction] = replace(phase, bytes=fmean(sizes.values()), node_bytes=sizes)
    return replace(option, cycle=tuple(cycle))
