"""Delivers messages between cells: open calls, routing, frames, placement and mailboxes. Begin at `router.py`."""
