"""The web page and the HTTP API of `fogctl ui`. Like any other command, it is a client of the coordinator (ADR 67).

Read `operations` first, then `app`. The page is in `static/`, and begins with app.js.
"""
