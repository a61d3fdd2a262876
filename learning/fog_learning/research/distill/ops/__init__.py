"""The tensor code of distillation. Read `consensus.py` first."""
