"""`aip audit query --messages` and `prove --message`: single messages of a flush, and their proofs."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from platform_double import T0

from aip.governance.audit import Batch, log_path
from aip.governance.audit.feed import AuditFeed
from aip.governance.audit.log_writer import LogWriter
from aip.governance.audit.message_records import MessageRecordWriter, messages_path
from aip.governance.audit.signed_note import signer_of
from aip.runtime.envelope import Envelope
from aip.storage.settings import Home

Type = Callable[..., Result]
CORRUPT = 8


@pytest.fixture
def log(home: Home) -> Path:
    """Four flushes of three messages, of two runs in turn."""
    writer = LogWriter(home.audit, signer_of(home.root / "keys" / "audit.key", "aip/audit", os.urandom))
    admissions = MessageRecordWriter(log_path(home.audit), 2**20)

    async def take(batch: Batch) -> None:
        first = writer.size
        writer.append(batch)
        admissions.keep(first, batch.flushes)

    async def write() -> None:
        feed = AuditFeed("cell-1#1", take, lambda: T0)
        for flush in range(4):
            for number in range(3 * flush, 3 * flush + 3):
                run = f"r-{number % 2}x"
                feed.admitted(Envelope(f"m-{number}", 0, "a/1", f"b/{number}", "say", b"hello", run=run))
            await feed.flush()

    asyncio.run(write())
    writer.sync()
    statement = writer.statement()
    assert statement is not None
    writer.publish(*statement)
    writer.close()
    return log_path(home.audit)


def told(result: Result) -> Any:
    assert result.exit_code == 0, result.stderr
    return json.loads(result.stdout)


def ids(rows: Any) -> list[str]:
    return [row["detail"]["id"] for row in rows]


def test_the_messages_of_a_run_are_found_in_the_flushes(log: Path, typed: Type) -> None:
    rows = told(typed("audit", "query", "--run", "r-1", "--messages", "-o", "json"))
    assert ids(rows) == ["m-1", "m-3", "m-5", "m-7", "m-9", "m-11"]
    assert (rows[0]["index"], rows[0]["kind"], rows[0]["subject"]) == (0, "message", "b/1")
    assert "hello" not in json.dumps(rows)
    assert ids(told(typed("audit", "query", "--messages", "-n", "2", "-o", "json"))) == ["m-10", "m-11"]
    assert ids(told(typed("audit", "query", "--messages", "--agent", "b/4", "-o", "json"))) == ["m-4"]
    assert told(typed("audit", "query", "--messages", "--run", "r-9", "-o", "json")) == []


def test_one_message_is_proved_with_the_logs_key(log: Path, typed: Type, tmp_path: Path) -> None:
    out = tmp_path / "message.tlog-proof"
    done = typed("audit", "prove", "2", "--message", "m-7", "--out", str(out))
    assert done.exit_code == 0, done.stderr
    key = log.with_suffix(".vkey").read_text().strip()
    found = told(typed("audit", "verify-export", str(out), "--trust", key, "-o", "json"))
    assert (found["message"]["id"], found["message"]["run"]) == ("m-7", "r-1x")
    assert "m-7, a/1 to b/7: say" in typed("audit", "verify-export", str(out), "--trust", key).stdout


def test_changed_messages_are_not_shown(log: Path, typed: Type) -> None:
    (file,) = messages_path(log).iterdir()
    file.write_bytes(file.read_bytes().replace(b"m-7", b"m-X"))
    done = typed("audit", "query", "--messages")
    assert done.exit_code == CORRUPT
    assert "entry 2" in done.stderr
    assert typed("audit", "verify").exit_code == 0


def test_deleted_messages_are_mentioned(log: Path, typed: Type) -> None:
    (file,) = messages_path(log).iterdir()
    file.unlink()
    done = typed("audit", "query", "--messages")
    assert done.exit_code == 0
    assert "the messages of 4 flushes are no longer kept" in done.stderr
    refused = typed("audit", "prove", "2", "--message", "m-7")
    assert refused.exit_code != 0
    assert "keep_messages_mib" in refused.stderr
