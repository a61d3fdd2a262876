"""Fits, scores and teaches the model `baseline` (ADR 97).

`sampling.py` reduces a recording to a bounded sample. From that, `machine.py` fits a
machine's own baseline on its node, and `fleet.py` one for all machines from the nodes' sums. `outputs.py` scores.
`fitter.py` refits a machine, from its learning period (`period.py`) and from alarms that were normal (`taught.py`).
`photos/` does the same for cameras, and `teaching/` has what both refits share.

The layers keep three parts elsewhere: the stored form is `models/baseline.py`, which the coordinator reads without
numpy, the job runs in `training/backends/baseline/`, and the graph is `serving/export/baseline.py`.
"""
