"""Carries out `fogctl watch`, and refits the served baselines from verdicts and learning periods (ADR 100)."""
