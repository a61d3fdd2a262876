"""Deep Q-learning of a team: the ops of agents, mixer and world. Read `q_network.py` first."""
