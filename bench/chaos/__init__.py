"""The live part of `make chaos`, which injects faults into a fleet of real processes and checks that jobs survive."""
