"""Confidence thresholds for early exit (BranchyNet, Teerapittayanon et al. 2016).

`table.py` measures the exits on rows held out from training, and `choice.py` derives thresholds from those
measurements. Read `choice.py` first.
"""
