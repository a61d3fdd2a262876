"""What a segment changes in torch while it runs. `make test-newest` also runs this, as any release may undo it."""

from __future__ import annotations

import inspect
from contextlib import suppress

import pytest
import torch
from torch.compiler import is_compiling
from torch.utils.checkpoint import checkpoint, checkpoint_sequential

from fog_learning.models.call_interception import as_if_compiling

PARAMETERS = inspect.signature(checkpoint).parameters
DEFAULTS = {name: each.default for name, each in PARAMETERS.items() if each.kind is each.KEYWORD_ONLY}
CHECKPOINTS = {
    "non-reentrant": lambda function, x: checkpoint(function, x, use_reentrant=False),
    "reentrant": lambda function, x: checkpoint(function, x, use_reentrant=True),
    "sequential": lambda function, x: checkpoint_sequential([function, torch.neg], 2, x, use_reentrant=False),
    "every option": lambda function, x: checkpoint(function, x, **DEFAULTS | {"use_reentrant": False}),
}
if PARAMETERS["function"].default is None:  # from torch 2.14 on
    CHECKPOINTS["decorated before"] = checkpoint(use_reentrant=False)(lambda function, x: function(x))
    CHECKPOINTS["decorated meanwhile"] = lambda function, x: checkpoint(use_reentrant=False)(function)(x)


@pytest.mark.parametrize("style", CHECKPOINTS)
def test_a_checkpoint_repeats_its_function_only_outside_of_a_segment(style):
    calls = []

    def function(x):
        calls.append(x)
        return x.sin()

    x = torch.ones(2, requires_grad=True)
    with as_if_compiling():
        output = CHECKPOINTS[style](function, x)
    output.sum().backward()
    assert len(calls) == 1
    CHECKPOINTS[style](function, x).sum().backward()
    assert len(calls) == 3


def test_a_checkpoint_passes_on_the_keywords_of_its_function():
    with as_if_compiling():
        assert checkpoint(dict, use_reentrant=False, preserve_rng_state=False, mask=1) == {"mask": 1}


def test_torch_seems_to_compile_until_the_outermost_segment_ends_even_by_an_error():
    with suppress(KeyError), as_if_compiling():
        with as_if_compiling():
            pass
        assert is_compiling()
        raise KeyError
    assert not is_compiling()
