"""Stores a data directory's councils: groups of projects that vote on approvals. The files are:

state/councils/NAME/council.json    members and public keys; the council exists once this file does
state/councils/NAME/MEMBER/         the journal of the member's PBFT replica
keys/councils/NAME.MEMBER.key       the member's private key
keys/councils/NAME.key              the private key of the clerk, which signs the platform's questions
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from ...base.ids import PROJECT
from ...base.system.private_file import is_exposed, sync_folder, write_private
from ...errors import Corrupt, Denied, NotFound, Unavailable, UsageError
from ...storage import stores
from ...storage.at_rest import held, read_file, remove_file, write_file
from ...storage.settings import Home
from .members import CLERK, Council, Member
from .messages import NotProven, Signer
from .proofs import read_council

FILE_NAME = "council.json"
COUNCILS_MAX = 32  # The maximum number of councils. Each council in use runs four or seven processes.


class CouncilStore:
    """Reads and creates councils. A `tenant` sees only councils of which it is a member; the default project, "", sees all."""

    def __init__(self, home: Home) -> None:
        self._folder = stores.COUNCILS.at(home)
        self._keys = stores.KEYS.at(home) / "councils"

    def names(self) -> list[str]:
        return sorted(path.parent.name for path in self._folder.glob(f"*/{FILE_NAME}"))

    def all(self, tenant: str = "") -> list[Council]:
        return [
            council for council in map(self.council, self.names()) if not tenant or tenant in council.projects
        ]

    def council(self, name: str, tenant: str = "") -> Council:
        """Load a council by name. Raises `NotFound` or `Corrupt`."""
        path = self._folder / name / FILE_NAME
        if PROJECT.match(name) and path.exists():
            try:
                council = read_council(path.read_bytes())
            except NotProven as error:
                raise Corrupt(f"{path} is {error.message}", hint="restore it from a backup") from None
            if not tenant or tenant in council.projects:
                return council
        whose = f" with the member {tenant}" if tenant else ""
        raise NotFound(f"there is no council {name[:80]!r}{whose}", hint="see `aip council list`")

    def journal_folder(self, name: str, member: str) -> Path:
        return self._folder / name / member

    def was_used(self, name: str) -> bool:
        return any(path.is_dir() for path in (self._folder / name).iterdir())

    def make(
        self, name: str, projects: Sequence[str], needed: int | None, record: Callable[[Council], None]
    ) -> Council:
        """Create a council of `projects`, with new keys.

        `needed` is the number of votes that approve a question, by default 2f + 1. `record` is called with the new council. If
        it raises, the council is not stored.
        """
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        if not PROJECT.match(name):
            hint = "write up to 24 lower case letters, digits and hyphens, a letter first"
            raise UsageError(f"not a council's name: {name[:80]!r}", hint=hint)
        keys = {holder: Ed25519PrivateKey.generate() for holder in (CLERK, *projects)}
        public = {holder: key.public_key().public_bytes_raw() for holder, key in keys.items()}
        members = tuple(Member(project, public[project]) for project in projects)
        try:
            council = Council(
                name, members, 2 * len(members) // 3 + 1 if needed is None else needed, public[CLERK]
            )
        except ValueError as error:
            raise UsageError(str(error), hint="see `aip council make --help`") from None
        try:
            self._write(council, {holder: key.private_bytes_raw() for holder, key in keys.items()}, record)
        except OSError as error:
            hint = "the data directory must be writable, and its disk have room"
            raise Unavailable(f"cannot write the council {name}: {error}", hint=hint) from None
        return council

    def _write(self, council: Council, keys: dict[str, bytes], record: Callable[[Council], None]) -> None:
        name, path = council.name, self._folder / council.name / FILE_NAME
        for folder in (self._folder.parent, self._folder, self._keys.parent, self._keys):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with held(self._folder):
            if path.exists() or (path.parent.exists() and self.was_used(name)):
                raise UsageError(f"the council {name} exists already", hint="choose another name")
            if len(self.names()) >= COUNCILS_MAX:
                raise UsageError(
                    f"cannot create another council: limit of {COUNCILS_MAX} councils reached",
                    hint="see `aip council list`",
                )
            try:
                for holder, key in keys.items():
                    # Store the key as hex, since raw random bytes could be mistaken for the header of an encrypted file.
                    write_file(self._key_path(name, holder), key.hex().encode())
                record(council)
                path.parent.mkdir(mode=0o700, exist_ok=True)
                for folder in (self._keys.parent, self._folder.parent, self._folder):
                    sync_folder(folder)
                write_private(path, msgspec.json.format(msgspec.json.encode(council), indent=1))
            finally:
                for holder in () if path.exists() else keys:
                    remove_file(self._key_path(name, holder))

    def signer(self, council: Council, holder: str) -> Signer:
        """Return a signer with the private key of a member or of the clerk. Raises `Corrupt` or `Denied`."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        path, hint = self._key_path(council.name, holder), "restore it from a backup"
        try:
            if is_exposed(path):
                raise Denied(
                    f"insecure permissions: others can read the private key {path}",
                    hint=f"make it private: chmod 600 {path}",
                )
            key = Ed25519PrivateKey.from_private_bytes(bytes.fromhex(read_file(path).decode()))
        except OSError, ValueError:
            raise Corrupt(f"the private key {path} is missing or damaged", hint=hint) from None
        if key.public_key().public_bytes_raw() != council.keys[holder]:
            raise Corrupt(
                f"wrong private key: {path} is not the key of {holder} in the council {council.name}",
                hint=hint,
            )
        return Signer(council, holder, key.sign)

    def _key_path(self, name: str, holder: str) -> Path:
        return self._keys / (f"{name}.key" if holder == CLERK else f"{name}.{holder}.key")
