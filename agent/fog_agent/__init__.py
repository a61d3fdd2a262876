"""The agent of a node: its daemon and its workers. Start with app.py."""

from fog_common.compat import deprecation

deprecation.install()
