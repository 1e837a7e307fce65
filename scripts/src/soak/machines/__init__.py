"""`scripts/soak --machines`: a shop on three machines without lasting disks, which share only a PostgreSQL database.

shop/        the web application, its plan and its agents
network.py   namespaces for each machine, and links that can be cut
postgres.py  the server, which the tests start too, a small disk and a pooler
outside.py   the bank with its ledger, and the balancer that is the shop's one address
people.py    customers, the manager who approves their refunds, and a probe that counts
faults.py    starts the workers, and kills, freezes, cuts off and replaces them
partial.py   makes the database fail in part, and checks what the workers say and do meanwhile
checks.py    compares what was acknowledged with the ledger, the conversations and the history of the lease
"""
