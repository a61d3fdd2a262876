"""Replays a machine's log through the model `baseline`, and finds the answers and alarms that a live node would."""

from foglearn.log_replay.replay import LogReplay

__all__ = ["LogReplay"]
