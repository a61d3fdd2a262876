"""Clusters that average upwards or among neighbours, for `fog` and `gossip`. Read `head.py` first."""
