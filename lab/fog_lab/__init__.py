"""The papers' experiments (`papers/`), the fault campaigns (`campaigns/`), and the fleets and links of tests (`testbed/`).

The product imports none of it, except that `fogctl paper` loads the experiments when it runs.
"""

from fog_common.compat import deprecation

deprecation.install()
