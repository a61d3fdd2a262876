"""The protocol of compression, as pure values that the machines of a method hold (docs/compression.md)."""
