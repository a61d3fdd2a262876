"""The simulator, its fault campaigns and experiments. Start with world.py."""

from fog_common import deprecation

deprecation.install()
