"""One folder per method: its descriptor in `method.py`, its own state machines, and in `ops` the tensor code that only
it uses.

Read `fedavg/method.py` first.
"""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
