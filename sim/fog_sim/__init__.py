"""The simulator, its fault campaigns and experiments. Start with world.py."""

from fog_common.compat import deprecation

deprecation.install()
