"""Retraining loops, which train and roll out a new version of a served model as labels arrive (ADR 70).

Read `controller.py` first.
"""
