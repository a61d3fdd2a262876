"""Fits the model `baseline` (ADR 97).

`sampling.py` reduces a recording to a bounded sample, with the help of `cycles.py`. From that, `machine.py` fits a
machine's own baseline on its node, and `fleet.py` one for all machines from the nodes' sums.
`fitter.py` refits a machine, from its learning period (`period.py`) and from alarms that were normal (`taught.py`).
"""
