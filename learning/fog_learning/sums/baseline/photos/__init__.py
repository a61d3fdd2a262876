"""Fits the model `baseline` to photos. `places` has the idea, `camera` a node's part, and `fleet` the server's.

`fitter` refits a camera, from its learning `period` and from alarms that were normal. `blurring` keeps
single photos out of all that leaves a node.
"""
