"""How a model is evaluated: the counts and histograms that nodes send, and the metrics and thresholds that follow.

Everything here adds up over batches and nodes. Read `evaluation_sums.py` first.
"""
