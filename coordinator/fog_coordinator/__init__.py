"""The coordinator of a fleet. Read `core.py` first; `shell/` runs it.

Each folder imports only from those below it, as the table in docs/design/architecture.md lists them.
"""

from fog_common.compat import deprecation

deprecation.install()
