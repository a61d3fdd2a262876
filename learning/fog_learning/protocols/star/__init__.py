"""The star: one server calls its trainers, round by round. Read descriptor.py first, which states the protocol, and then server.py and trainer.py.

server_channel.py and trainer_channel.py send models and updates plain, compressed or masked. demands.py and traffic.py are the cost formulas.
"""
