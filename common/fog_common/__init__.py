"""What all programs share: wire formats, the bus, message transfer, the task runtime, security and configuration.

Read `runtime/machine.py` first. Importing the package makes the module names of earlier releases importable.
"""

from fog_common.compat import deprecation

deprecation.install()
