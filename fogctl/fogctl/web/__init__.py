"""The web page and the HTTP API that `fogctl ui` serves. Like any other command, it is a client of the coordinator.

Read `operations` first, then `app`. The page is in `static/`, and begins with app.js. The design is explained in
docs/design/adr/0067-the-web-page-is-a-client.md.
"""
