"""Generated work in the whole life of an application, against an outside ledger: `scripts/simulate plans --lives`.

A seed is a few *pieces* of work: timers, cron triggers, sleeping work, subscriptions, addresses in a `State`, scheduled
workflows, and durable work that a client calls or sends. It also has one *case*, whose code and rule each release really edits.
A *life* is four to seven *events* in any order: releases, rollbacks, restarts, kills, downtimes, cancellations with a backlog,
new submissions and `aip gc`. Restarts are slow, so a batch of seeds shares one application, and the life of its first seed.

After each event, each piece must be running, waiting for a stated reason, done, or listed for a person, and nothing may be paid
twice. At the end an operator works through the inbox. Each occurrence must then have made exactly its payments, and each planned
time must have run once or be listed as dropped. The pieces of every third seed look their doubts up with `verify`, and meet an
outage in place of a decline.

For a case, the ledger must also equal an agent's books, cancelled work must stay unpaid, new work must be paid at the deployed
amount and within the deployed rule, and work that an edit holds must be listed and go on by itself under a release that fits.

    generate.py     draws pieces and lives from seeds
    agents.py       has the agents, which use only the public API; it is copied into each release
    application.py  writes the plans and the code of each release
    accounts.py     is the invariant, as a pure function of the public lists and the ledger
    desk.py         reads the lists, repeats the check, and acts as the operator
    cases.py        draws cases and their edits; the files `case_*.py` have their agents, invariant and clients
    phase.py        is the time between two events: the clients' requests, and the event that ends it
    batches.py      gives each phase to `worker.py`, and counts the results

On the hosts `embedded` and `database`, a downtime moves the process's wall clock forward. With `database`, a kill also deletes
the disk. On Ray, time passes for real, a release is an update without a restart, and a kill takes all processes or the cells.
An embedded start must take over, while an update on Ray may be refused: the operator then takes back the edits concerned. Where
the clock moves, a life with `aip gc` is checked once more a month after its end.

A seed repeats the pieces and the events, but not the timing of the work. Releases change no step of a piece. After the
cancellation of its service, a piece is checked only for its payments, so lives without a cancellation try the operator's work
more thoroughly. A timer whose author has chosen to skip or miss times is checked only for times that run twice or were never
planned, since no list counts what it leaves out.
"""
