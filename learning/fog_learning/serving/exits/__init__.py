"""Early exit (BranchyNet, Teerapittayanon et al. 2016): the rows that training leaves out, their table, and the thresholds that follow from it.

Read `choice.py` first.
"""
