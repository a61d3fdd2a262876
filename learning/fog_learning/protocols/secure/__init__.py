"""Secure aggregation by double masking (Bonawitz et al. 2017; ADR 66).

A *head*, which is a server or a cluster head, learns the sum of its members' updates but no single update. `messages`
describes the four steps, and `channel` has the state machines at both ends. All secrets and all arithmetic are in
`ops`. The star and the tree build their secure channels on this package.
"""
