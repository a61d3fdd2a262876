"""Reproduces the results of FCDDT, the split learning of Qian and Barzegaran 2021. Read `training.py` first."""
