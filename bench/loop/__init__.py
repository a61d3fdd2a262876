"""The figures of docs/results/retraining.md. They use MNIST if $FOGLEARN_DATA has it."""
