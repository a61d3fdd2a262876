"""Secure aggregation by double masking (Bonawitz et al. 2017): a head learns the sum of its members' updates, and none of them (ADR 66).

`messages` has the four steps, and `channel` the state machines at both ends. All secrets and all arithmetic are in `ops`. The star and the tree
build their secure channels on it.
"""
