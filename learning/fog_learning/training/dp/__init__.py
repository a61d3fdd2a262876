"""DP-SGD for torch modules, in the built-in loop and in a TorchLearner. Read `sgd.py` first."""
