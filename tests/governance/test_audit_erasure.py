"""Personal values can be erased from a log that nothing can be erased from, and its proofs still hold."""

from __future__ import annotations

import json
import os

import msgspec
import pytest
from audit_kit import Log

from aip.errors import Corrupt, InvalidPayload
from aip.governance.audit import Batch, Note, read, verify
from aip.governance.audit.entry import ERASED
from aip.governance.audit.erasure import Disclosure, PersonKeyFolder, Vault
from aip.runtime.turns.audit_note import personal
from aip.storage.settings import Home

ADA, BOB = "ada@example.org", "bob@example.org"


@pytest.fixture
def vault(tmp_path):
    return Vault(PersonKeyFolder(Home(tmp_path)), os.urandom)


def note(number, person, **values):
    return Note(number, 1.0, "mail.sent", "mailer/1", {"size": 3, **personal(person, values)})


@pytest.fixture
def log(tmp_path, vault):
    log = Log(tmp_path / "audit")
    sent = [note(0, ADA, to="Ada Lovelace", n=1.5), note(1, BOB, to="Bob"), note(2, ADA, to="A. Lovelace")]
    log.writer.append(Batch("cell", [vault.sealed(one) for one in sent]))
    log.sign()
    return log


def test_a_personal_value_is_in_no_file_of_the_log_and_is_read_with_its_key(log, vault):
    written = b"".join(path.read_bytes() for path in log.folder.rglob("*") if path.is_file())
    for word in ("Lovelace", ADA, BOB, "Bob"):
        assert word.encode() not in written
    first, second, third = read(log.path)
    assert vault.opened(first) == {"of": ADA, "values": {"to": "Ada Lovelace", "n": 1.5}}
    assert vault.opened(second) == {"of": BOB, "values": {"to": "Bob"}}
    assert first["detail"]["size"] == 3
    assert first["detail"]["personal"]["key"] == third["detail"]["personal"]["key"]


def test_erasing_a_person_changes_no_byte_of_the_log_and_every_proof_holds(log, vault, tmp_path):
    """U2."""
    before = log.path.read_bytes()
    assert vault.erase(ADA) == json.loads(before.splitlines()[0])["detail"]["personal"]["key"]
    assert log.path.read_bytes() == before
    assert verify(log.path).ok
    again = Vault(PersonKeyFolder(Home(tmp_path)), os.urandom)
    for one in (vault, again):
        assert [one.opened(entry) for entry in read(log.path)] == [
            None,
            {"of": BOB, "values": {"to": "Bob"}},
            None,
        ]


def test_an_erased_person_has_a_new_key_with_the_next_note(vault):
    first = vault.sealed(note(0, ADA, to="x")).detail["personal"]["key"]
    assert vault.key_id(ADA) == first
    vault.erase(ADA)
    assert vault.key_id(ADA) is None
    assert vault.erase(ADA) is None
    assert vault.sealed(note(1, ADA, to="x")).detail["personal"]["key"] != first


def test_person_key_file_is_anonymous_and_owner_only(vault, tmp_path):
    vault.sealed(note(0, ADA, to="x"))
    (path,) = (tmp_path / "keys" / "persons").iterdir()
    assert "ada" not in path.name
    assert path.stat().st_mode & 0o777 == 0o600
    assert ADA.encode() not in path.read_bytes()


def test_interrupted_erasure_counts_as_erased(vault, tmp_path):
    sealed = vault.sealed(note(0, ADA, to="x"))
    (path,) = (tmp_path / "keys" / "persons").iterdir()
    path.write_bytes(bytes(path.stat().st_size))
    again = Vault(PersonKeyFolder(Home(tmp_path)), os.urandom)
    assert again.opened({"index": 0, "kind": sealed.kind, "detail": sealed.detail}) is None
    assert again.key_id(ADA) is None
    assert again.sealed(note(1, ADA, to="x")).detail["personal"]["key"] != sealed.detail["personal"]["key"]


def test_a_sealed_value_cannot_be_moved_into_another_kind_of_entry_or_changed(vault):
    sealed = vault.sealed(note(0, ADA, to="x"))
    entry = {"index": 0, "kind": "mail.sent", "detail": sealed.detail}
    assert vault.opened(entry) == {"of": ADA, "values": {"to": "x"}}
    with pytest.raises(Corrupt):
        vault.opened({**entry, "kind": "mail.refused"})
    told = sealed.detail["personal"]
    flipped = {
        **told,
        "sealed": told["sealed"][:20] + ("A" if told["sealed"][20] != "A" else "B") + told["sealed"][21:],
    }
    with pytest.raises(Corrupt):
        vault.opened({**entry, "detail": {"personal": flipped}})


@pytest.mark.parametrize(
    "told", ["Ada", {"of": ADA}, {"of": "", "values": {}}, {"of": ADA, "values": {}, "and": 1}]
)
def test_personal_values_without_a_person_are_not_written(vault, told):
    sealed = vault.sealed(Note(0, 1.0, "k", "s", {"n": 1, "personal": told}))
    assert sealed.detail == {"n": 1, "personal": {"refused": "not from personal()"}}


def test_a_note_without_personal_values_is_left_as_it_is(vault):
    plain = Note(0, 1.0, "k", "s", {"n": 1})
    assert vault.sealed(plain) is plain
    assert vault.opened({"index": 0, "kind": "k", "detail": msgspec.to_builtins(plain.detail)}) is None


def test_a_person_without_a_name_cannot_be_erased(vault):
    with pytest.raises(InvalidPayload):
        vault.key_id("")


@pytest.mark.parametrize(
    "harm", [lambda text: text + "\n", lambda text: text[:-4], lambda text: "?" + text[1:]]
)
def test_reencoded_ciphertext_fails_authentication(log, vault, harm):
    entry = next(read(log.path))
    entry["detail"]["personal"]["sealed"] = harm(entry["detail"]["personal"]["sealed"])
    with pytest.raises(Corrupt, match="fail authentication"):
        vault.opened(entry)


def test_reader_sees_keys_added_and_erased_since_it_opened(log, vault, tmp_path):
    reader = Vault(PersonKeyFolder(Home(tmp_path)), os.urandom)
    entries = list(read(log.path))
    assert reader.opened(entries[1]) == {"of": BOB, "values": {"to": "Bob"}}
    vault.erase(BOB)
    later = vault.sealed(note(3, "eve@example.org", to="Eve"))
    assert reader.opened(entries[1]) is None
    told = reader.opened({"index": 3, "kind": later.kind, "detail": later.detail})
    assert told == {"of": "eve@example.org", "values": {"to": "Eve"}}


def test_values_are_shown_as_erased_only_where_the_log_says_that_they_were(log, vault, tmp_path):
    def shown(vault):
        disclosed = Disclosure(vault, log.path)
        return [disclosed(entry)["detail"].get("personal") for entry in read(log.path)]

    sealed = [entry["detail"]["personal"] for entry in read(log.path)]
    assert shown(Vault(PersonKeyFolder(Home(tmp_path / "elsewhere")), os.urandom)) == sealed
    log.writer.enter(2.0, ERASED, vault.key_id(ADA), {})
    vault.erase(ADA)
    assert shown(vault) == ["erased", {"of": BOB, "values": {"to": "Bob"}}, "erased", None]


def test_log_follower_sees_a_later_erasure(log, vault):
    disclosed = Disclosure(vault, log.path)
    ada, *_ = read(log.path)
    assert disclosed(ada)["detail"]["personal"]["of"] == ADA
    log.writer.enter(2.0, ERASED, vault.key_id(ADA), {})
    vault.erase(ADA)
    assert disclosed(ada)["detail"]["personal"] == "erased"
    assert "sealed" in ada["detail"]["personal"]
