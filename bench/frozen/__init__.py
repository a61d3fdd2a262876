"""Measures how many bytes the frozen (untrained) layers of a model add to a job's traffic and disk writes."""
