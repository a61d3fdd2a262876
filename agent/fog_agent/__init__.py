"""The agent of a node: two programs, `daemon/` and `worker/`, which import each other nowhere and have `shared/` in common.

Read `app.py` first: it is the command `fog-agent`.
"""

from fog_common.compat import deprecation

deprecation.install()
