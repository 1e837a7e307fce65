"""Retention: the part of the orchestrator that removes old data (docs/operate/backup.md).

    catalog.py         records ended runs in the catalog, with their idempotency keys
    removal.py         removes runs and conversations, resuming after a crash; deletes the agents of ended services
    code.py            removes types, pools and bundles of code that nothing uses
    artifacts.py       deletes the artifacts that no run uses any more
    sweep.py           applies the section `retention` of aip.yaml, periodically and for `aip gc`
    wiring.py          joins these parts with the orchestrator, and runs them in the background
    growth.py          measures the data directory's size and growth, for `aip doctor`

Guarantees
    Off unless set     A kind of data is removed only if aip.yaml sets a time for it. An invalid file removes nothing.
    Needed data stays  A run is removed only if its files, the pending messages and the journal all show it to be unused.
    Audited            A removal is in the audit log before the first file is deleted.
    Removed is gone    Each removal ends with a purge: the journals are rewritten without any byte of the removed data.
    Bounded work       A cleanup's cost grows with expired data, active runs and deployed code, not with the data kept.
                       The purge is an exception: it rewrites the agent state store, which has an entry for each agent.
"""
