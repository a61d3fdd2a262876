"""Which node processes which datapoint: the optimiser of network-aware learning (Tu et al., INFOCOM 2020). Arrays in, arrays out: docs/methods/network-aware.md."""
