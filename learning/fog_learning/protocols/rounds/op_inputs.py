"""Builds the inputs and the ops that the state machines of several protocols have in common."""

from __future__ import annotations

from fog_common.runtime.machine import Ref, RunOp


def present_refs(**refs: Ref | None) -> dict[str, Ref]:
    """Return the inputs of an op, without the optional ones that are None."""
    return {name: ref for name, ref in refs.items() if ref is not None}


def evaluation_op(round_number: int, weights: Ref, own: Ref | None = None) -> RunOp:
    """Return the op that evaluates a round's model centrally. `own` supplies the layers that `weights` lacks."""
    return RunOp("evaluate", present_refs(weights=weights, own=own), ("rated", round_number), {"round": round_number})
