"""What all programs share: bus, transfer, runtime, wire types, configuration. Importing it makes the old module names importable."""

from fog_common.compat import deprecation

deprecation.install()
