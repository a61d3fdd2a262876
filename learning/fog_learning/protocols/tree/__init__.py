"""Clusters that average upwards or among neighbours, for `fog` and `gossip`. Read `head.py` and `member.py` first.

Both send through `channel.py`, whose other forms are in `compressed.py` and `secure.py`. `mixing.py` is one node's part of a consensus.
"""
