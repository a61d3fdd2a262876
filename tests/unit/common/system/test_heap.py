"""A buffer is used again only when nothing reads it any more."""

from __future__ import annotations

import gc

import numpy as np
import pytest
import torch

from fog_common.system.heap import allocate_recycled, release_spare_buffer

SIZE = 1 << 16
VIEWS = {
    "slice": lambda memory: memory.toreadonly()[8:],
    "array": lambda memory: np.frombuffer(memory, np.uint8)[8:],
    "tensor": lambda memory: torch.frombuffer(memory, dtype=torch.uint8)[8:],
}


def filled(value):
    memory = allocate_recycled(SIZE)
    memory[:] = bytes([value]) * SIZE
    return memory


@pytest.fixture(scope="module", autouse=True)
def no_buffer_of_another_test_returns():
    gc.collect()


@pytest.mark.parametrize("kind", VIEWS)
def test_a_buffer_is_reused_only_after_its_last_view_is_gone(kind):
    view = VIEWS[kind](filled(1))
    filled(2)
    assert view[0] == 1
    del view
    assert allocate_recycled(SIZE + 100)[0] == 1


@pytest.mark.parametrize(
    "other", [release_spare_buffer, lambda: allocate_recycled(SIZE // 2), lambda: allocate_recycled(SIZE * 2)]
)
def test_the_spare_buffer_is_freed_on_release_or_an_allocation_of_another_size(other):
    filled(1)
    other()
    assert not any(allocate_recycled(SIZE))
