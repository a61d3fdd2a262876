"""Pretrained models of `transformers` (ADR 64). Read `specs.py` first.

On the operator's machine, `hub` downloads a checkpoint and `packing` makes one `base_file` of it. On a node, `network` builds the modules.
"""
