"""The scenarios behind the demo commands, which run a fleet on this machine.

`unequal_fleet.py` has a slow node and a bad link (`fogctl demo --unequal`), for which `bad_network.py` has the proxy.
`retraining_loop.py` retrains a served model after its inputs have drifted (`fogctl loop demo`).
`plant.py` has the made-up pumps of `fogctl demo --sensor`.
`own_data.py` and `state_folder.py` are for `fogctl demo --data` and `--state`.
"""
