"""The protocol of compression, as pure values that the machines of a method hold (docs/how-to/compress.md).

An update is encoded, then sealed. Each broadcast has one receipt bit per node, which says whether the node's last update has counted. An update
that was late or refused returns to its sender's residual, once. After two such updates in a row, a trainer offers its residual without training
further, because the sum of many rounds would otherwise enter the model at once.
"""
