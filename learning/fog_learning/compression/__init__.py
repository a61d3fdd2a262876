"""How models and updates travel (docs/how-to/compress.md). Read channel.py first: it is all that a protocol uses.

codecs/ turns tensors into bytes, ops.py runs the codecs, and auto/ chooses one for each link.

An update is encoded, then sealed. Each broadcast has one receipt bit per node, which says whether the node's last update has counted. An update
that was late or refused returns to its sender's residual, once. After two such updates in a row, a trainer offers its residual without training
further, because the sum of many rounds would otherwise enter the model at once.
"""
