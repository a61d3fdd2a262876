"""One module for each feature that a job can ask for: its keys, its checks, its conflicts with other features, and its
warnings.

Read `table.py` first, which lists them, then `feature.py`. The struct of a feature's section is in `job/`, because
`JobFile` needs it.
"""
