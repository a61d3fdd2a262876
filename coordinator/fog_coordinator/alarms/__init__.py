"""Keeps the records of alarms, knows which machines are watched, and decides on messages (ADR 99)."""
