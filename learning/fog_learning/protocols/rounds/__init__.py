"""Parts of all protocols that work in rounds: quorum and deadline, client sampling, strikes. Read `quorum.py` first."""
