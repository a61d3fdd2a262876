"""Deep Q-learning of a team: its settings, and the ops of agents, mixer and world."""
