"""The table of ops names functions that exist."""

from __future__ import annotations

from importlib import import_module

import pytest

from fog_common.errors import OpError
from fog_learning.core.op_table import OPS
from fog_learning.core.registry import METHODS
from support.backends import backend_for


def test_every_op_of_the_table_exists():
    for op in (*OPS.values(), *(op for method in METHODS.values() for op in method.ops)):
        for name in (op.function, op.trial):
            module, _, function = name.partition(":")
            assert not name or callable(getattr(import_module(module), function))


def test_an_op_that_the_method_does_not_name_is_refused():
    for op in ("dance", "pair"):
        with pytest.raises(OpError, match=f"method fedavg names no op '{op}', only init, train"):
            backend_for().run(op, "t0", {}, {})
