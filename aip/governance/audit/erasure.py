"""Personal values in the audit log: encrypted with a key for each person, erased by destroying the key.

An audit event may carry `personal(person, {...})` in its detail (`runtime/turns/audit_note.py`). Agents write such events with
`ctx.note`. Before the entry is written, the person's name and the values are encrypted with that person's key (AES-256-GCM). So
the entry's hash and all proofs cover only the ciphertext:

    "personal": {"key": "9f2c…", "sealed": "base64 of nonce and ciphertext"}

The platform's own entries may have private fields too (`content.py`). Those are encrypted in the same way, and stored under
"content".

After the key is destroyed, nobody can read the values in the log, in copies or in exports. The log does not change, so all
proofs stay valid. An `audit.erased` entry is written durably before the key is destroyed. That entry names the key, but not the
person. The next event about the same person gets a new key.

Guarantees: values encrypted with a destroyed key cannot be read, even with the log and all other keys. Each ciphertext is bound
to its entry's kind and to its key. So nobody can move it into an entry of another kind unnoticed.

Limits: copies of the key must be erased too, for example in backups of the key folder. An event's author decides which values
are personal, and might also put them in unencrypted fields. A key file is overwritten before it is removed. But an SSD or a
copy-on-write file system may keep the old blocks, so encrypt such a disk.

Nonces are 96 random bits, so one key can safely encrypt 2^32 values (NIST SP 800-38D section 8.3). No log has that many values
for one person.
"""

from __future__ import annotations

import base64
import hashlib
import os
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ...base.formats.canonical_json import canonical, from_base64, make_canonical
from ...base.ids import person_name
from ...base.system.listing import files_in
from ...base.system.private_file import shred, write_private
from ...errors import Corrupt, InvalidPayload
from ...runtime.turns.audit_note import PERSON_CHARS_MAX, PERSONAL, is_person
from ...storage import stores
from ...storage.at_rest import held, opened, sealed
from ...storage.at_rest.sealing import HomeKeyNeeded
from ...storage.settings import Home
from .content import CONTENT, holder
from .entry import ERASED, OWN_NUMBER, Note, decode_head
from .lookup import lines_of_kinds
from .segments import lines, log_path

KEY_BYTES = 32
NONCE_BYTES = 12
KEY_ID_BYTES = 16
# After Base64 encoding, this much encrypted content still fits in one log line with the entry's unencrypted fields.
CONTENT_BYTES_MAX = 2**19
_ERASED_KIND = f'"kind":"{ERASED}"'.encode()
_SEALED = b'"sealed":'
# File timestamps this close may be equal: the file system's clock ticks every 4 to 10 ms.
TICK_NS = 50_000_000


class Vault:
    """Encrypts and decrypts personal values. `entropy` is `os.urandom` outside of tests."""

    def __init__(self, keys: PersonKeyFolder, entropy: Callable[[int], bytes]) -> None:
        self._keys = keys
        self._entropy = entropy

    def sealed(self, note: Note) -> Note:
        """Return the audit event with its personal values encrypted. Most events have none and are returned unchanged."""
        personal = note.detail.get(PERSONAL)
        if personal is None:
            return note
        if (
            not isinstance(personal, Mapping)
            or set(personal) != {"of", "values"}
            or not is_person(personal["of"])
        ):
            # Personal values that name no person could never be erased, so they are replaced with an error marker.
            return msgspec.structs.replace(
                note, detail={**note.detail, PERSONAL: {"refused": "not from personal()"}}
            )
        return self._with(note, PERSONAL, personal["of"], canonical(make_canonical(personal)))

    def with_content(self, note: Note, person: str, content: Mapping[str, Any]) -> Note:
        plain = canonical(make_canonical(content))
        if len(plain) > CONTENT_BYTES_MAX:
            plain = canonical({"cut_bytes": len(plain)})
        try:
            return self._with(note, CONTENT, person, plain)
        # If the disk is too full to store a new encryption key, the event is still logged, without `content`.
        except OSError as error:
            return msgspec.structs.replace(note, detail={**note.detail, CONTENT: {"refused": error.strerror}})

    def _with(self, note: Note, member: str, person: str, plain: bytes) -> Note:
        try:
            key_id, key = self._key_of(person)
        except (HomeKeyNeeded, Corrupt) as error:  # The entry is still written, but without these values.
            return msgspec.structs.replace(note, detail={**note.detail, member: {"refused": error.message}})
        nonce = self._entropy(NONCE_BYTES)
        cipher = AESGCM(key).encrypt(nonce, plain, _bound_to(note.kind, key_id))
        sealed = {"key": key_id, "sealed": base64.b64encode(nonce + cipher).decode()}
        return msgspec.structs.replace(note, detail={**note.detail, member: sealed})

    def opened(self, entry: Mapping[str, Any], member: str = PERSONAL) -> dict[str, Any] | None:
        """Decrypt and return the field `member` of an entry's detail.

        Personal values are returned as `{"of": person, "values": …}`.

        Returns None if the entry has no such encrypted field, or if its key was destroyed.
        """
        personal = entry["detail"].get(member)
        if not isinstance(personal, Mapping) or "sealed" not in personal:
            return None
        key = self._keys.by_id(personal["key"])
        if key is None:
            return None
        try:
            sealed = from_base64(personal["sealed"])
            plain = AESGCM(key).decrypt(
                sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], _bound_to(entry["kind"], personal["key"])
            )
        except InvalidTag, ValueError:
            raise Corrupt(
                f"entry {entry['index']}: its personal values fail authentication, so their ciphertext is damaged"
            ) from None
        opened: dict[str, Any] = msgspec.json.decode(plain)
        return opened

    def key_id(self, person: str) -> str | None:
        """Return the id of the person's key, for the `audit.erased` entry, or None if the person has no key."""
        if not is_person(person):
            raise InvalidPayload(f"a person's name must have 1 to {PERSON_CHARS_MAX} characters")
        stored = self._keys.of(person)
        return stored[0] if stored else None

    def spellings(self, person: str, log: Iterable[bytes]) -> dict[str, str]:
        """Map each spelling of the person's name to the id of its encryption key, by searching the lines in `log`.

        Agents may have written both `user:Ada` and `ada`, and each has its own key.
        """
        key_ids = {name: key_id for name in (person, holder(person)) if (key_id := self.key_id(name))}
        seen = set(key_ids.values())
        for line in log:
            if _SEALED in line and line.endswith(b"\n"):  # Decode only lines that may match.
                entry = msgspec.json.decode(line)
                personal = entry["detail"].get(PERSONAL)
                if isinstance(personal, Mapping) and "sealed" in personal and personal["key"] not in seen:
                    seen.add(personal["key"])
                    values = self.opened(entry)
                    if values is not None and person_name(values["of"]) == person_name(person):
                        key_ids[values["of"]] = personal["key"]
        return key_ids

    def erase(self, person: str) -> str | None:
        """Destroy the person's key and return its id. The caller must first write a durable `audit.erased` entry."""
        return self._keys.destroy(person)

    def _key_of(self, person: str) -> tuple[str, bytes]:
        stored = self._keys.of(person)
        if stored is None:
            stored = self._entropy(KEY_ID_BYTES).hex(), self._entropy(KEY_BYTES)
            self._keys.add(person, *stored)
        return stored


def _bound_to(kind: str, key_id: str) -> bytes:
    return canonical([kind, key_id])


class PersonKeyFolder:
    """Stores each person's key in a private file, named by a hash of the person's name so that a listing shows no names.

    The files are encrypted if the data directory is (`aip/storage/at_rest`). One process adds and destroys keys; others may
    read concurrently.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self._folder = stores.PERSON_KEYS.at(home)
        self._ids: dict[str, bytes] = {}
        self._listed_ns = -1  # The folder's modification time when the keys were last read.

    def of(self, person: str) -> tuple[str, bytes] | None:
        return self._read(self._path(person))

    def by_id(self, key_id: str) -> bytes | None:
        try:
            changed_ns = self._folder.stat().st_mtime_ns
        except FileNotFoundError:
            return None
        if changed_ns != self._listed_ns:
            listed_ns = time.time_ns()
            keys = [self._read(path) for path in files_in(self._folder, r"[0-9a-f]{64}\.key")]
            self._ids = dict(pair for pair in keys if pair is not None)
            # Two changes within one tick of the file system's clock get the same timestamp. So after a very recent change, list
            # the folder again next time.
            self._listed_ns = changed_ns if listed_ns - changed_ns > TICK_NS else -1
        return self._ids.get(key_id)

    def add(self, person: str, key_id: str, key: bytes) -> None:
        """Store a key. It is durable on return, since losing the key would lose the values encrypted with it."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self._path(person)
        with held(self._folder):
            write_private(path, sealed(self._home, path, f"{key_id} {key.hex()}\n".encode()), replace=True)

    def destroy(self, person: str) -> str | None:
        path = self._path(person)
        stored = self._read(path)
        if stored is None:
            return None
        with held(self._folder):
            shred(path)
        return stored[0]

    def _path(self, person: str) -> Path:
        return self._folder / f"{hashlib.sha256(person.encode('utf-8', 'surrogatepass')).hexdigest()}.key"

    def _read(self, path: Path) -> tuple[str, bytes] | None:
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            return None
        try:
            key_id, _, key = opened(self._home, path, data).decode("ascii").strip("\0\n").partition(" ")
            # An empty `key_id` means an erased key: the erasing process overwrote the file, but died before deleting it.
            return (key_id, bytes.fromhex(key)) if key_id else None
        except ValueError:
            raise Corrupt(f"{path} holds no key", hint="restore it from a backup") from None


class Disclosure:
    """Decrypts the personal values of a log's entries for readers with the keys.

        the result shows                                          when
        "personal": {"of": "ada@example.org", "values": {…}}      the key is available
        "personal": "erased"                                      the log records that the key was destroyed
        "personal": {"key": …, "sealed": …}                       the key is stored elsewhere

    The encrypted field "content" has the same three cases. But its decrypted fields are merged into the entry's detail.

    The result is a copy for people to read. Proofs need the entry itself, whose hash is over the encrypted values.
    """

    def __init__(self, vault: Vault, log: Path) -> None:
        self._vault = vault
        self._log = log
        self._erased: set[str] = set()
        self._next = 0  # The index of the first entry not yet searched for erasures.

    @classmethod
    def of(cls, home: Home) -> Disclosure:
        return cls(Vault(PersonKeyFolder(home), os.urandom), log_path(home.audit))

    def __call__(self, entry: dict[str, Any]) -> dict[str, Any]:
        return self.disclosed(self.disclosed(entry, PERSONAL))

    def disclosed(self, entry: dict[str, Any], member: str = CONTENT) -> dict[str, Any]:
        detail = entry.get("detail")
        sealed = detail.get(member) if isinstance(detail, Mapping) else None
        if not isinstance(sealed, Mapping) or "sealed" not in sealed:
            return entry
        try:
            values: Any = self._vault.opened(entry, member)
        except HomeKeyNeeded:
            values = None  # Without the data directory's key, show the values encrypted rather than fail.
        rest = {name: value for name, value in entry["detail"].items() if name != member}
        if values is None:
            values = "erased" if self._is_erased(str(sealed.get("key"))) else sealed
        elif member == CONTENT:
            return {**entry, "detail": rest | values}
        return {**entry, "detail": {**rest, member: values}}

    def _is_erased(self, key_id: str) -> bool:
        if key_id not in self._erased:
            self._look()
        return key_id in self._erased

    def _look(self) -> None:
        last = b""
        for line in lines(self._log, self._next) if self._next else lines_of_kinds(self._log, [ERASED]):
            if not line.endswith(b"\n"):
                break  # The line is only partly written. The next scan reads it again.
            last = line
            if _ERASED_KIND in line:
                entry = msgspec.json.decode(line)
                if entry["kind"] == ERASED and entry["number"] == OWN_NUMBER:
                    self._erased.add(entry["subject"])
        if last:
            self._next = decode_head(last).index + 1
