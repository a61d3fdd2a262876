"""What the command lines of all programs share: the output of `--json`, errors, help texts and a plot.

Read `json_envelope.py` first.
"""
