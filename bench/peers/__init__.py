"""foglearn, Flower and NVIDIA FLARE on the same jobs: `make bench-peers`. The method is in docs/results/flower-and-flare.md."""
