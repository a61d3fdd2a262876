"""The tables, figures and theorems of the paper on network-aware learning (Tu et al. 2020). Read `fleet.py` first."""
