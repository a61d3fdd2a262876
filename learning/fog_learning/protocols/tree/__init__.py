"""Clusters that average upwards or among neighbours, for `fog` and `gossip`. Read `head.py` and `member.py` first.

Both send through `channel.py`, whose other forms are in `compressed.py` and `secure.py`.
Gossip uses only `consensus_member.py`, `share_channel.py`, `graphs.py` and `ops/`.
"""
