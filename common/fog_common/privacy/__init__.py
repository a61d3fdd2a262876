"""The accounts of differential privacy, for the daemon and its workers. Read `ledger` first: `accountant` sums it up, and `budget` limits it."""
