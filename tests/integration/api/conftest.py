"""foglearn without the configuration of whoever runs the tests."""

from support.home import closed_port, nobody_at_home

__all__ = ["closed_port", "nobody_at_home"]
