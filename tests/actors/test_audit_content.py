"""U4: the audit log has content only under the key of its person, and no digest on which guesses can be tried."""

import hashlib
import json
import os
from types import SimpleNamespace

import pytest

from aip.actors.audit.process import Sealer
from aip.actors.base.run_log import RunLogs, erase_lines, remove_lines
from aip.actors.records.run_spec import RunSpec, write_spec
from aip.client.mentions import in_audit_log
from aip.governance.audit import AuditChain, Batch, Note, log_path
from aip.governance.audit.content import ANYBODY, has_plain_content
from aip.governance.audit.erasure import Disclosure, PersonKeyFolder, Vault
from aip.models.input.model_tools import digest
from aip.orchestration.stored_runs import stored_logs
from aip.runtime.envelope import Envelope, decode_record, record
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.guard.credential import Credentials
from aip.runtime.state.shared_keys import business_key, business_parts
from aip.storage.settings import Home

OF_ADA = f"clerk/{conversation_key('user:ada', 'c')}"
DIGEST = digest("refund", {"pin": 1234})
CREDENTIALS = Credentials(bytes(32), "user:owner")


@pytest.fixture
def home(tmp_path):
    (made := Home(tmp_path)).make()
    for run, by, serves in (("r-1", "user:ada", ()), ("r-2", "run/r-1", ()), ("r-3", "user:bob", ("clerk",))):
        write_spec(made, RunSpec(run, b"", "plan.yaml", b"", {}, [], by, 0.0, serves=serves))
    return made


def entered(home, kind, subject, detail):
    sealer, note = Sealer(home, Vault(PersonKeyFolder(home), os.urandom)), Note(1, 0.0, kind, subject, detail)
    return json.loads(
        AuditChain().lines(Batch("test", [sealer.sealed(note) if sealer.is_needed(note) else note]))
    )


@pytest.mark.parametrize(
    ("kind", "subject", "detail", "holder"),
    [
        ("gate.opened", "r-1", {"question": DIGEST}, "user:ada"),
        ("approval.decided", "r-2", {"run": "r-2", "digest": DIGEST, "by": "user:bob"}, "user:ada"),
        ("effect.begun", OF_ADA, {"key": f"refund:m-1:{DIGEST}#2", "run": "r-3"}, "user:ada"),
        ("effect.begun", "till/any", {"says": DIGEST, "request": DIGEST, "person": "user:Ada"}, "user:ada"),
        ("message.refused", "till/any", {"input": {"a": [DIGEST]}, "sender": "client/user:ada"}, "user:ada"),
        (
            "approval.asked",
            "m-1",
            {"digest": DIGEST, "sender": f"client/user:{'a' * 70}"},
            f"user:{'a' * 70}",
        ),
        ("effect.failed", "till/any", {"error": DIGEST, "run": "r-3"}, ANYBODY),
        ("process.task_failed", "cell-0", {"error": DIGEST}, ANYBODY),
        ("a.new_kind", "", {"a_new_field": DIGEST, "count": 3}, ANYBODY),
    ],
)
def test_content_is_readable_only_with_its_holders_key(home, kind, subject, detail, holder):
    entry = entered(home, kind, subject, detail)
    assert DIGEST not in str(entry)
    assert Disclosure.of(home)(entry)["detail"] == detail
    assert PersonKeyFolder(home).destroy(holder)
    assert DIGEST not in str(Disclosure.of(home)(entry))


def test_only_legacy_entries_count_as_plain_content(home):
    detail = {"approvals": [f"m-1:{DIGEST}"], "comment": "No."}
    assert has_plain_content("approval.decided", detail)
    assert not has_plain_content(
        "approval.decided", entered(home, "approval.decided", "m-1", detail)["detail"]
    )


@pytest.mark.parametrize("value", ["Elm Road", "Elm/1#2", "once:a/Elm\nRoad"])
def test_the_value_of_a_business_key_is_content_and_its_claim_a_fact(home, value):
    detail = {"key": "pay:" + business_key(f"once:till.pay/{value}", "c1", "w1"), "person": "user:ada"}
    entry = entered(home, "effect.begun", "till/any", detail)
    assert Disclosure.of(home)(entry)["detail"] == detail
    logged = entry["detail"]["key"]
    assert ("Elm" in logged, business_parts(logged)) == (False, ("c1", "w1"))
    assert entered(home, "effect.done", "till/any", {"key": logged})["detail"] == {"key": logged}
    assert not has_plain_content("effect.begun", entry["detail"])
    assert has_plain_content("effect.begun", entry["detail"] | detail)


def test_a_refusal_names_its_rules_without_their_texts(home):
    entry = entered(home, "message.refused", "till/any", {"reasons": [{"rule": "limit", "text": DIGEST}]})
    assert (entry["detail"]["rules"], DIGEST in str(entry)) == (["limit"], False)


def test_an_effect_begun_by_an_earlier_version_keeps_its_key(home):
    home.audit.mkdir(exist_ok=True)
    begun = Note(1, 0.0, "effect.begun", OF_ADA, {"key": DIGEST})
    log_path(home.audit).write_bytes(AuditChain().lines(Batch("test", [begun])))
    assert entered(home, "effect.done", OF_ADA, begun.detail)["detail"] == begun.detail


def test_a_messages_record_proves_its_content_only_with_its_salt():
    message = Envelope(
        "m-1",
        0,
        "a/1",
        "b/1",
        "pay",
        b"1234",
        idempotency_key=DIGEST,
        labels=(("approved", DIGEST),),
        answers=b"1234",
    )
    kept = record(message, "", CREDENTIALS.salt)
    assert DIGEST.encode() not in kept
    assert hashlib.sha256(b"1234").digest() not in kept
    assert decode_record(kept).payload[:32] == hashlib.sha256(CREDENTIALS.salt("m-1") + b"1234").digest()


def test_a_persons_log_lines_are_erased_while_the_log_is_open(home):
    logs = RunLogs(home.runs, float)
    logs.append("r-3", "till/any", "", "INFO", "in her conversation", [OF_ADA])
    for person in ("user:ada", "user:bob"):
        logs.append("r-3", "till/any", "", "INFO", person, [], person)
    assert erase_lines(home.runs, "r-3", "user:ada") == 2
    logs.append("r-3", "till/any", "", "INFO", "later", [])
    assert [line["text"] for line in stored_logs(home, "r-3")] == ["user:bob", "later"]


def test_a_log_line_that_was_cut_off_is_searched_too(tmp_path):
    (tmp_path / "r-1").mkdir()
    (path := tmp_path / "r-1" / "log.jsonl").write_text('{"text": "stays"}\n{"text": "ada@example.org lives')
    assert remove_lines(tmp_path, "r-1", lambda line: "ada@" in line["text"]) == 1
    assert path.read_text() == '{"text": "stays"}\n'


@pytest.mark.parametrize("cut", ['{"text": "Elm Street", "pers', "+GUxtIFN0cmVldA"])
def test_erasure_removes_a_truncated_line_whether_plain_or_encrypted(tmp_path, cut):
    (tmp_path / "r-1").mkdir()
    (path := tmp_path / "r-1" / "log.jsonl").write_text('{"text": "stays"}\n' + cut)
    assert remove_lines(tmp_path, "r-1", lambda line: False, dry_run=True) == cut.startswith("+")
    assert (erase_lines(tmp_path, "r-1", "user:ada"), path.read_text()) == (1, '{"text": "stays"}\n')


def test_a_cut_off_audit_entry_is_reported_as_not_searched(home):
    whole = AuditChain().lines(Batch("test", [Note(1, 0.0, "platform.up", "aip", {})]))
    home.audit.mkdir(exist_ok=True)
    log_path(home.audit).write_bytes(whole + whole[:-9])
    vault = Vault(PersonKeyFolder(home), os.urandom)
    ((what, *_),) = in_audit_log(SimpleNamespace(home=home), vault, "ada@example.org", {})
    assert what == "the audit entry 1, which is cut off, was not searched and may name them"
