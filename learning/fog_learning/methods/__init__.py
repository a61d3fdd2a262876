"""The learning methods, such as federated averaging, with one folder for each.

In a folder, `method.py` declares the method to the rest of the system, `ops` holds the tensor code that only this
method uses, and the other modules hold the state machines that its nodes run. Read `fedavg/method.py` first.

`vertical/` is no method, but the protocol that `fpl` and `split` share.
"""
