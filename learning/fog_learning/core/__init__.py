"""The vocabulary of all folders above: Method, Role, Op, Backend, Arrays, Ledger, costs and the method registry.

Read `method.py` first.
"""
