"""The part of a serving job's row that holds its versions, rollout and cuts. Read `served.py` first."""
