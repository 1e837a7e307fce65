# mypy: ignore-errors
# Runs in an environment of its own, where what it imports is; ours does not have it.
"""A queue of DBOS on SQLite: workflows without steps are enqueued one by one, and then the client reads each result."""

from __future__ import annotations

import os
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

from dbos import DBOS
from measurement import say, timed

SENT = 1_024
# SQLite has one writer at a time, so a single sender may be faster than many. The better rate counts.
SENDERS = (1, 32)
POLL_S = 0.05  # The default of a second would measure the polling.


@DBOS.workflow()
def file(number: int) -> int:
    return number


def send_all(count: int, senders: int) -> None:
    with ThreadPoolExecutor(senders) as threads:
        handles = list(
            threads.map(lambda number: DBOS.enqueue_workflow("office", file, number), range(count))
        )
    for handle in handles:
        handle.get_result(polling_interval_sec=POLL_S)


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="aip-bench-", dir=os.environ.get("AIP_BENCH_DISK")) as folder:
        DBOS(
            config={
                "name": "bench",
                "system_database_url": f"sqlite:///{folder}/system.sqlite",
                "log_level": "ERROR",
                "run_admin_server": False,
            }
        )
        DBOS.launch()
        DBOS.register_queue("office", polling_interval_sec=POLL_S)
        send_all(5, 1)
        rate, senders = max((SENT / timed(lambda n=n: send_all(SENT, n)), n) for n in SENDERS)
        say("queue", [rate], "messages/s", "dbos", f"SQLite, one process, senders: {senders}")
        DBOS.destroy()
    sys.stdout.flush()
    os._exit(0)  # Its threads would wait for a minute.


main()
