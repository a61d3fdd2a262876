"""What tests and benchmarks share. It is in no wheel, and `make setup` puts it on the path.

`fleets/` runs real processes on this machine, `campaigns/` tests simulated jobs under random faults, and `standins/`
computes without tensors. The other modules imitate a bad link, speak to a broker directly, and check a host.
"""
