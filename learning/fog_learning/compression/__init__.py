"""The protocol of compression, as pure values that the machines of a method hold (docs/how-to/compress.md)."""
