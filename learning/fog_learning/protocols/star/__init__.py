"""Federated averaging in a star topology, in which one server asks its trainers for updates, round by round.

Read `descriptor.py` first, which states the protocol, and then `server.py` and `trainer.py`. `server_channel.py` and
`trainer_channel.py` send models and updates in plain, compressed or masked form. `requirements.py` and `traffic.py`
hold the cost formulas.
"""
