"""The cryptography of secure aggregation.

`member` has the computations of a node that masks its update, and `head` those of the server that unmasks the sum. They
build on the fixed-point `encoding` of an update, the `masks` that hide it, and the secret sharing in `shamir`.
"""
