"""The benchmark of a backlog measures what it names. No times are asserted."""

import sys

from bench_rows import backlog, peers
from bench_rows.row import Row


def test_a_small_backlog_is_drained_and_the_actions_of_people_work():
    cpu_ms, _ = backlog.drain("embedded", 100, 100)
    assert cpu_ms > 0
    sys.modules.pop("office_agents")
    with backlog.office("embedded") as service:
        service.chat(0)
        service.approve(*service.ask_approval(0))
        assert not service.open_messages()
    sys.modules.pop("office_agents")


def test_each_rate_stands_beside_the_queue_of_the_peer():
    ours = [
        Row("messages", backlog.RATE.format(to, host), 90.0, "messages/s")
        for to in backlog.RECIPIENTS
        for host in backlog.HOSTS
    ]
    beside = peers._beside(backlog.PEER, ours, [{"measure": "queue", "values": [30.0], "version": "3"}])
    assert [(row.row, row.goal) for row in beside] == [(row.row, 90.0) for row in ours]
