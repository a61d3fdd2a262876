"""What the command lines of all programs share: the `--json` envelope, errors, help texts and a plot. Read
`json_envelope.py` first.
"""
