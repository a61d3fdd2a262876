"""Pretrained models from `transformers` (ADR 64). Read `specs.py` first.

A base is the pretrained network to which a new head is added. On the operator's machine, `hub` downloads a checkpoint
and `packing` turns it into a single `base_file`. On a node, `network` builds the torch modules from that file.
"""
