"""The one way from files to answers, for `fogctl predict`, `fogctl infer`, Python and the page. Read `stream.py` first.

A model answers requests, on this machine (`opening.py`) or on the fleet. `rows.py` reads files for its signature,
and `scoring.py` puts its outputs into words. A log goes through `foglearn.log_replay`, and a video through `video.py`.
"""
