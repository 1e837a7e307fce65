"""A data directory in PostgreSQL. The database has the state, and each machine's folder is a cache of it.

    the holder's folder ─► watcher.py ─► replicator.py ─► target.py ─► table `chunks` ─► mirror.py ─► other machines' folders

    database.py     the URL, the key, and a connection that never hangs and tells what stalls it
    tables.py       the schema
    lease.py        the row that names the one holder
    chunks.py       how the bytes of files are encrypted and stored
    frames.py       the rows by which other machines reach the holder
    inbox.py        kill orders and messages that wait for a holder

Each request to the server is a single statement in a transaction of its own. So a frozen process holds no lock, and a pooler
in transaction mode sees nothing special. `actors/database` runs these parts.
"""
