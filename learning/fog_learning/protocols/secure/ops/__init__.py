"""The cryptography of secure aggregation.

`member` and `head` have the ops of the two sides. They build on the fixed-point `encoding` of an update, the `masks`
that hide it, and the secret sharing in `shamir`.
"""
