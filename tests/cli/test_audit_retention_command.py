"""`aip audit erase | retain`, with and without a running platform; all proofs stay valid."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from platform_double import T0, Double

from aip.governance.audit import Batch, Note, log_path, read, verify
from aip.governance.audit.entry import DROPPED, ERASED
from aip.governance.audit.erasure import PersonKeyFolder, Vault
from aip.governance.audit.log_writer import LogWriter
from aip.governance.audit.segments import sealed_segments
from aip.governance.audit.signed_note import signer_of
from aip.runtime.turns.audit_note import personal
from aip.storage.settings import Home

Type = Callable[..., Result]
ADA = "ada@example.org"
DAY_S = 86_400.0


@pytest.fixture
def vault(home: Home) -> Vault:
    return Vault(PersonKeyFolder(home), os.urandom)


def writer_of(home: Home) -> LogWriter:
    signer = signer_of(home.root / "keys" / "audit.key", "aip/audit", os.urandom)
    return LogWriter(home.audit, signer, segment_bytes_max=2_000)


@pytest.fixture
def log(home: Home, vault: Vault) -> Path:
    """A log of a year, an entry a week, every tenth about a person; nobody writes it any more."""
    writer = writer_of(home)
    for n in range(52):
        detail = personal(ADA, {"address": "Bee Street 4"}) if n % 10 == 0 else {}
        note = Note(n, T0 - (52 - n) * 7 * DAY_S, "effect.done", "mail/1", detail)
        writer.append(Batch("cell-1#1", [vault.sealed(note)]))
    writer.sync()
    statement = writer.statement()
    assert statement is not None
    writer.publish(*statement)
    writer.close()
    return log_path(home.audit)


@pytest.fixture
def down(platform: Double) -> None:
    platform.up = False


def told(result: Result) -> Any:
    assert result.exit_code == 0, result.stderr
    return json.loads(result.stdout)


def kinds(log: Path) -> list[str]:
    return [entry["kind"] for entry in read(log)]


def values(log: Path, vault: Vault) -> list[Any]:
    return [vault.opened(entry) for entry in read(log) if "personal" in entry["detail"]]


# Erasing --------------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("down")
def test_erased_values_are_unreadable_and_all_proofs_stay_valid(
    log: Path, vault: Vault, home: Home, typed: Type
) -> None:
    before = [segment.path.read_bytes() for segment in sealed_segments(log)]
    assert values(log, vault) == [{"of": ADA, "values": {"address": "Bee Street 4"}}] * 6
    answer = told(typed("audit", "erase", ADA, "--reason", "request 4711", "--yes", "-o", "json"))
    assert (answer["entries"], answer["erased"]) == (6, True)
    again = Vault(PersonKeyFolder(home), os.urandom)
    assert values(log, again) == [None] * 6
    assert [segment.path.read_bytes() for segment in sealed_segments(log)][: len(before)] == before
    last = list(read(log))[-1]
    assert (last["kind"], last["subject"], last["detail"]["reason"]) == (
        ERASED,
        answer["key"],
        "request 4711",
    )
    assert ADA not in log.read_text("utf-8")
    shown = told(typed("audit", "query", "--kind", "effect.done", "-n", "52", "-o", "json"))
    assert [entry["detail"] for entry in shown if entry["detail"]] == [{"personal": "erased"}] * 6
    report = verify(log)
    assert report.ok
    assert report.checkpoint == report.first + report.entries


@pytest.mark.usefixtures("down")
@pytest.mark.parametrize("command", [("query",), ("tail",)], ids=" ".join)
def test_personal_values_are_shown_with_their_keys(log: Path, typed: Type, command: tuple[str, ...]) -> None:
    entries = told(typed("audit", *command, "-n", "60", "-o", "json"))
    found = [entry["detail"]["personal"] for entry in entries if "personal" in entry["detail"]]
    assert found == [{"of": ADA, "values": {"address": "Bee Street 4"}}] * 6


@pytest.mark.usefixtures("down")
def test_an_export_with_personal_values_is_valid(log: Path, typed: Type, tmp_path: Path) -> None:
    def exported(name: str) -> tuple[bytes, set[str]]:
        out = tmp_path / name
        assert typed("audit", "export", "--out", str(out), "--personal").exit_code == 0
        key = next(line for line in log.with_suffix(".vkey").read_text().splitlines())
        assert typed("audit", "verify-export", str(out), "--trust", key).exit_code == 0
        beside = out.with_name(f"{name}.personal.jsonl")
        assert beside.stat().st_mode & 0o777 == 0o600
        told = [json.loads(line) for line in beside.read_text().splitlines()]
        assert [entry["index"] for entry in told] == [
            entry["index"] for entry in read(log) if "personal" in entry["detail"]
        ]
        return out.read_bytes(), {json.dumps(entry["personal"]) for entry in told}

    data, told = exported("before.jsonl")
    assert told == {json.dumps({"of": ADA, "values": {"address": "Bee Street 4"}})}
    assert b"Bee Street" not in data
    assert typed("audit", "erase", ADA, "--yes").exit_code == 0
    assert exported("after.jsonl")[1] == {json.dumps("erased")}


@pytest.mark.usefixtures("down")
def test_erasure_covers_every_spelling_of_a_person_and_no_other_person(
    home: Home, log: Path, vault: Vault, typed: Type
) -> None:
    writer = writer_of(home)
    names = ["Ada@Example.org", f"user:{ADA}", f"wei.{ADA}"]
    notes = [Note(n, T0, "effect.done", "mail/1", personal(name, {"n": n})) for n, name in enumerate(names)]
    writer.append(Batch("cell-2#1", [vault.sealed(note) for note in notes]))
    writer.sync()
    writer.close()
    assert told(typed("audit", "erase", ADA.upper(), "--yes", "-o", "json"))["entries"] == 8
    assert [one["of"] for one in values(log, vault) if one] == [f"wei.{ADA}"]


@pytest.mark.usefixtures("down")
def test_two_people_under_one_name_are_erased_only_with_namesakes(
    home: Home, log: Path, vault: Vault, typed: Type
) -> None:
    writer = writer_of(home)
    writer.append(
        Batch("cell-2#1", [vault.sealed(Note(0, T0, "effect.done", "mail/1", personal("user:ab", {})))])
    )
    writer.sync()
    writer.close()
    told(typed("project", "key", "default", "--role", "viewer", "--for", "user:ab", "-o", "json"))
    assert "namesakes" not in told(typed("audit", "erase", "AB", "--dry-run", "-o", "json"))
    told(typed("project", "key", "default", "--role", "viewer", "--for", "user:aB", "-o", "json"))

    refused = typed("audit", "erase", "user:aB", "--yes")
    assert (refused.exit_code, "user:ab" in refused.stderr, "--namesakes" in refused.stderr) == (
        4,
        True,
        True,
    )
    assert vault.key_id("user:ab")
    assert told(typed("audit", "erase", "user:aB", "--namesakes", "--yes", "-o", "json"))["namesakes"] == [
        "user:ab"
    ]
    assert vault.key_id("user:ab") is None


@pytest.mark.usefixtures("down")
def test_a_dry_run_of_erase_changes_nothing(log: Path, vault: Vault, typed: Type) -> None:
    answer = told(typed("audit", "erase", ADA, "--dry-run", "-o", "json"))
    assert answer == {"key": vault.key_id(ADA), "entries": 6, "erased": False}
    assert ERASED not in kinds(log)


@pytest.mark.parametrize(
    "words", [("erase", ADA), ("retain", "--days", "200"), ("erase", ADA, "-o", "json")], ids=" ".join
)
@pytest.mark.usefixtures("down")
def test_an_irreversible_command_needs_a_confirmation(log: Path, typed: Type, words: tuple[str, ...]) -> None:
    before = log.read_bytes()
    result = typed("audit", *words)
    assert result.exit_code == 2
    assert "--yes" in result.stderr
    assert log.read_bytes() == before


def test_an_unknown_person_is_an_error(log: Path, typed: Type) -> None:
    result = typed("audit", "erase", "adda@example.org", "--yes")
    assert result.exit_code == 2
    assert "the log has no values" in result.stderr


@pytest.mark.parametrize("words", [("erase", ADA), ("retain", "--days", "200")], ids=" ".join)
@pytest.mark.usefixtures("down")
def test_a_log_that_another_process_has_open_is_refused(
    log: Path, home: Home, typed: Type, words: tuple[str, ...]
) -> None:
    holder = writer_of(home)
    before = [entry["hash"] for entry in read(log)]
    result = typed("audit", *words, "--yes")
    holder.close()
    assert result.exit_code == 1
    assert "audit.held" in result.stderr
    assert [entry["hash"] for entry in read(log)] == before


@pytest.mark.usefixtures("down")
def test_a_truncated_log_is_not_changed(log: Path, vault: Vault, typed: Type) -> None:
    log.write_bytes(b"".join(log.read_bytes().splitlines(keepends=True)[:-1]))
    assert typed("audit", "erase", ADA, "--yes").exit_code == 8
    assert vault.key_id(ADA) is not None


def test_a_running_platform_changes_its_own_log(
    log: Path, platform: Double, typed: Type, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[tuple[str, str, dict[str, Any]]] = []
    dropped = iter([30, 2, 0])

    def ask(name: str, method: str, /, **arguments: Any) -> Any:
        asked.append((name, method, arguments))
        return {"key": "k"} if method == "erase" else {"dropped": next(dropped)}

    monkeypatch.setattr(platform, "ask", ask, raising=False)
    assert typed("audit", "erase", ADA, "--reason", "r", "--yes").exit_code == 0
    assert told(typed("audit retain --days 200 --yes -o json"))["dropped"] == 32
    assert [(name, method) for name, method, _ in asked] == [("audit", "erase")] + [("audit", "retain")] * 3
    assert asked[0][2]["person"] == ADA
    assert asked[0][2]["by"].startswith("user:")
    assert asked[1][2]["keep_days"] == 200


# Retention ------------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("down")
def test_old_segments_are_deleted_and_the_log_stays_valid(log: Path, typed: Type) -> None:
    many = len(sealed_segments(log))
    due = told(typed("audit retain --days 200 --dry-run -o json"))
    assert 0 < due["segments"] < many
    assert due["dropped"] == 0
    assert len(sealed_segments(log)) == many
    done = told(typed("audit retain --days 200 --yes -o json"))
    assert (done["entries"], done["dropped"]) == (due["entries"], due["entries"])
    report = verify(log)
    assert report.ok
    assert report.first == due["entries"]
    assert all(T0 - entry["at"] < 250 * DAY_S for entry in read(log))
    last = list(read(log))[-1]
    assert (last["kind"], last["detail"]["by"][:5]) == (DROPPED, "user:")


@pytest.mark.usefixtures("down")
def test_entries_that_are_too_new_are_kept(log: Path, typed: Type) -> None:
    result = typed("audit retain --days 4000")
    assert result.exit_code == 0
    assert "nothing to delete" in result.stdout


@pytest.mark.usefixtures("down")
def test_less_than_six_months_needs_an_option(log: Path, typed: Type) -> None:
    result = typed("audit retain --days 30 --yes")
    assert result.exit_code == 2
    assert "short" in result.stderr
    assert told(typed("audit retain --days 30 --short --yes -o json"))["dropped"] > 0
    assert verify(log).ok
