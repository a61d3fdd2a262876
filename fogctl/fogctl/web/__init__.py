"""The web page and the HTTP API of `fogctl ui`: a client of the coordinator, like every other command (ADR 67).

Read `operations` first, then `app`. The page is in `static/`, and begins with app.js.
"""
