"""Secure aggregation by double masking (Bonawitz et al. 2017; ADR 66).

The *head*, which is a job's server or a cluster's aggregator, learns the sum of its members' updates but no single
update. `messages` describes the four steps, and `channel` has the state machines at both ends. All secrets and all
arithmetic are in `ops`. Both federated averaging (`star`) and hierarchical averaging (`tree`) use this package.
"""
