"""Refits one machine from its verdicts and its learning period, for readings and photos alike (ADR 100)."""
