"""A sample of each node's rows on which all nodes train (`data.shared`). Read `keeper.py` first."""
