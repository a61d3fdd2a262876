"""The star: one server calls its trainers, round by round. Read descriptor.py first, which states the protocol, and then server.py and trainer.py.

trainers.py is the server's view of who takes part, and demands.py and traffic.py are the cost formulas.
"""
