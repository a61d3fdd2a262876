"""Environments in which agents act: numpy alone, several copies at a time."""
