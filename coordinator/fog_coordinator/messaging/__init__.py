"""Between the broker and the core: messages are checked and dispatched, and effects become frames. Read `exchange.py` first."""
