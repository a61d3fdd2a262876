"""State machines that several methods share.

A protocol decides which nodes are asked to train, which updates count, and how to recover from a crash. Read
`star/descriptor.py` first.
"""
