"""Generated plans of many agents against an outside ledger: `scripts/simulate plans`.

A seed is a few *jobs* on shared accounts. A job is a client's request to a service, or a workflow with child plans. Each
payment goes into a ledger outside the platform, and into the `State` of the agents that pay and receive it.

    generate.py     draws the jobs and their faults from a seed
    writer.py       writes plan.yaml, the workflows and agents.py, which use only the public API
    reference.py    computes the ledger and the states of one uninterrupted execution, without AIP
    outside.py      is the ledger, and plants the faults; it is copied beside the agents
    decisions.py    has what clients, approvers and operators decide
    on_testing.py   runs jobs on `aip.testing.platform`, on a virtual clock, with crashes at the cell's writes
    on_platform.py  runs jobs on the embedded host or on Ray, where processes die by SIGKILL
    hosts.py        gives batches of seeds to `worker.py`, and counts the results
    verdict.py      compares what has happened with the reference, and the hosts with each other
    lives/          takes other kinds of work through releases, rollbacks and restarts, with the same ledger

`aip.testing.platform` delivers no durable message, runs no task, and has one instance for all replicas. So it runs only the jobs
that consist of calls. The embedded host and Ray run all jobs.
"""
