"""Fine-tuning of pretrained models from `transformers`. Read `specs.py` first.

A base is the pretrained network to which a new head is added. On the machine that submits the job, `hub` downloads a
checkpoint and `packing` turns it into a single file, whose format `base_file` defines. On a node, `network` builds the
torch modules from that file.

The models from sums use a frozen base, whose file holds an ONNX graph (`frozen_graph`). `base_session` runs it.
"""
