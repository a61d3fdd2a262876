"""The coordinator of a fleet. Start with core.py; shell/ runs it."""

from fog_common.compat import deprecation

deprecation.install()
