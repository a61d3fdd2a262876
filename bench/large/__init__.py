"""Large models with TLS and sealing: memory, wear and CPU. `figures` makes the table from the jobs that `trial` runs."""
