"""The tensor code of federated distillation, in which nodes exchange model outputs. Read `consensus.py` first."""
