"""The experiments on fog learning (Hosseinalipour et al. 2020). Read `fog_vs_fl.py` first."""
