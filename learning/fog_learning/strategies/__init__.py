"""How the updates of a round become the next model. Read `base.py` first: it defines `foglearn.Strategy`.

`fedavg.py` has the mean, `server_optimizers.py` has FedAvgM, FedAdam and FedYogi, and `robust.py` has the median, the
trimmed mean, Krum and clipping. `dp_fedavg.py` gives each node differential privacy, `flower.py` has Flower's
strategies, and `custom.py` runs a user's strategy. A server reaches all of them through `commands.py`.
"""
