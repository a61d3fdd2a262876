"""The figures of docs/results/loop.md. They use MNIST if $FOGLEARN_DATA has it."""
