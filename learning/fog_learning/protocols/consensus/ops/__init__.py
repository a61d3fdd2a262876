"""The tensor code of average consensus, in which nodes average their models with their neighbours.

Read `consensus.py` first.
"""
