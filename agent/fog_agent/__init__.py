"""The agent that runs on each node.

It consists of two programs, `daemon/` and `worker/`, which never import each other and have only `shared/` in common.
Read `app.py` first: it is the command `fog-agent`.
"""

from fog_common.compat import deprecation

deprecation.install()
