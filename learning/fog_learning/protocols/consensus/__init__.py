"""Average consensus, by which the peers of `gossip` and the members of a cluster of `fog` average without a server.

Read `member.py` first. `graphs.py` says who exchanges with whom, and `share_channel.py` in which form.
"""
