"""The protocol of a cluster of nodes that average their models, used by the method `fog`.

A cluster has several members and one head, which leads it and passes its result up a tree of clusters. The members
either send their updates to the head, or average among themselves by consensus. Read `head.py` and `member.py` first.
Both send through `channel.py`, whose compressed and secure variants are in `compressed.py` and `secure.py`.
"""
