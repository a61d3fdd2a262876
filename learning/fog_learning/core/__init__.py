"""The vocabulary of all folders above: Method, Role, Op, Backend, Arrays, Ledger, costs, the method registry and the job reader.

Read `method.py` first.
"""
