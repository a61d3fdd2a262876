"""Turns the answers for a worker's machines into alarms, and keeps their evidence and history (ADR 99)."""
