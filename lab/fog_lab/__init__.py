"""Research and test code that is not part of the product.

`papers/` reproduces the experiments of published papers, `campaigns/` tests simulated jobs under random faults, and
`testbed/` has the fleets and network links that tests use. The product imports none of it, except that the command
`fogctl paper` loads the experiments when it runs.
"""
