"""The cell (`cell.py`), the process that hosts agents: it starts them, serves their mailboxes, and drains them."""
