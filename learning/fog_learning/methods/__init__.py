"""One folder per method: its descriptor in `method.py`, its own state machines, and in `ops` the tensor code that only it uses.

Read `fedavg/method.py` first.
"""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
