"""The cryptography of secure aggregation: the ops of a `member` and of the `head`, on the `encoding` of an update, its `masks`, and `shamir`."""
