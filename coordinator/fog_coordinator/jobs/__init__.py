"""The life of a job: admission, start, late joins, pauses, budgets and the check of its result.

Read `admission.py` first, then `reconcile.py`.
"""
