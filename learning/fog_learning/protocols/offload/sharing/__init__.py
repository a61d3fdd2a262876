"""Share a sample of each node's training rows, so that all nodes can train on it (`data.shared`).

This helps when the nodes' data differs (Zhao et al. 2018). Read `keeper.py` first, which collects the samples.
"""
