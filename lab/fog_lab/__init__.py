"""The experiments of published papers, in `papers/`. Only the command `fogctl paper` imports them, when it runs."""
