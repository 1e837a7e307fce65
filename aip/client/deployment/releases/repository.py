"""Writes a release repository: the drafts that signers sign, and the metadata that a publisher creates from them.

A draft is published when enough signers have signed it. Each signer builds the release from their own checkout, and signs only
if that code matches the draft.

The *root* is the repository's list of trusted keys. A new root needs signatures from both the old and the new root signers.

A publication takes effect when its last file, `timestamp.json`, is written. If publishing is interrupted, publishing again
completes it.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any

from securesystemslib.exceptions import UnverifiedSignatureError
from securesystemslib.signer import Key, Signature, Signer
from tuf.api.exceptions import LengthOrHashMismatchError
from tuf.api.metadata import (
    Metadata,
    MetaFile,
    Role,
    Root,
    Signed,
    Snapshot,
    T,
    TargetFile,
    Targets,
    Timestamp,
)
from tuf.api.serialization import DeserializationError
from tuf.api.serialization.json import JSONSerializer

from ....base.system.private_file import write_private
from ....compute.bundle import NO_CODE, digest_of, files_of, packed, unpack
from ....compute.private_keys import private_keys
from ....errors import Denied, NotFound, UsageError
from ....storage.at_rest import held
from . import (
    ARCHIVE_BYTES_MAX,
    CODE,
    ReleaseAltered,
    ReleaseExpired,
    ReleaseRefused,
    ReleaseTooLarge,
    ReleaseUnsigned,
)
from .keys import label

# The default validity of a root or a release, so signers renew them once a year.
SIGNED_FOR = timedelta(days=365)
# The default validity of a publication. A server can hide a newer release for at most this long, and a publisher must renew the
# publication within this time.
PUBLISHED_FOR = timedelta(days=30)
# The maximum validity is ten years, since a longer signature would never be reviewed.
SIGNED_FOR_MAX = timedelta(days=3_660)
CLOCKS_DIFFER = timedelta(days=1)  # The clock skew allowed between the machines of two signers.
# The size limit that clients apply to a root. The other metadata files are smaller.
METADATA_BYTES_MAX = 512_000

Json = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys for a new version of the TUF root, the repository's list of trusted keys.

    An empty field keeps that role's current keys. In a new repository, `signers` also fill the roles that are left empty.
    """

    signers: Sequence[Key] = ()  # The keys that sign releases.
    # The number of signatures required. 0 means a majority, but at least the previous threshold.
    threshold: int = 0
    root_signers: Sequence[Key] = ()
    publishers: Sequence[Key] = ()


@contextmanager
def repository(folder: Path, now: datetime, *, new: bool = False) -> Iterator[Repository]:
    """Open the repository in a folder, locked against other writers. If `new` is set, a missing folder is created."""
    try:
        if new:
            folder.mkdir(parents=True, exist_ok=True)
        elif not folder.is_dir():
            raise NotFound(
                f"there is no folder {folder}",
                hint=f"create the repository: aip release make CODE {folder} --key FILE",
            )
        with held(folder):
            yield Repository(folder, now.astimezone(UTC))
    except OSError as error:
        raise UsageError(f"{error.filename or folder}: {error.strerror}") from None


class Repository:
    def __init__(self, folder: Path, now: datetime) -> None:
        self.folder = folder
        self._now = now
        self._root = self._published_root()
        self._timestamp = self._read("metadata/timestamp.json", Timestamp)
        self._release = self._published_release()
        self._root_draft = self._draft(Root, self._root)
        self._release_draft = self._draft(Targets, self._release)

    # Sign -----------------------------------------------------------------------------------------------------------

    def sign_root(
        self,
        signer: Signer | None,
        change: Keys | None = None,
        valid: timedelta = SIGNED_FOR,
        *,
        replace: bool = False,
    ) -> None:
        """Draft and sign new TUF root metadata, the list of trusted keys, with the keys in `change`.

        If `change` is None, sign the existing draft. If there is no draft either, renew the current root.
        """
        if change is None and self._root_draft is not None:
            wanted = self._root_draft.signed
        else:
            wanted = self._changed_root(change or Keys(), self._until(valid))
        allowed = [*_keys(self._root, Root.type), *(wanted.keys[id] for id in wanted.roles[Root.type].keyids)]
        self._root_draft = self._signed(self._root_draft, wanted, signer, allowed, replace)
        self._write("draft/root.json", self._root_draft)

    def make(
        self, code: Path, signer: Signer, valid: timedelta = SIGNED_FOR, *, replace: bool = False
    ) -> None:
        """Sign the code in the folder `code` as the next release, which stays a draft until it is published.

        If a draft with the same code exists, add the signature to that draft. In a new repository, `signer` becomes the only
        signer.
        """
        archive = self._archive(code)
        if self._newest_root is None:
            self.sign_root(signer, Keys((signer.public_key,)), valid)
        drafted = self._release_draft and self._archived(self._release_draft.signed)
        if drafted and _content(drafted) == _content(archive):
            # The existing draft has the same files, so sign its archive. Our archive's bytes may differ if zlib versions
            # differ.
            archive = drafted
        file = TargetFile.from_data(CODE, archive, ["sha256"])
        version = self._release.signed.version + 1 if self._release else 1
        wanted = Targets(version, None, self._until(valid), {CODE: file})
        allowed = _keys(self._newest_root, Targets.type)
        self._release_draft = self._signed(self._release_draft, wanted, signer, allowed, replace)
        self._write(_place(file), archive)
        self._write("draft/targets.json", self._release_draft)

    def _signed(
        self,
        draft: Metadata[T] | None,
        wanted: T,
        signer: Signer | None,
        allowed: Iterable[Key],
        replace: bool,
    ) -> Metadata[T]:
        """Return a draft with the content `wanted`, signed by `signer` if one is given.

        `draft` is the existing draft, if any. If other people have signed it, it is reused unless `replace` is set. Its content
        must then match `wanted`, or `UsageError` is raised.
        """
        keys = {key.keyid: key for key in allowed}
        own_id = signer.public_key.keyid if signer else ""
        if signer is not None and own_id not in keys:
            raise Denied(
                f"{label(signer.public_key)} may not sign this draft; the authorized signers are: {_labels(keys.values())}",
                hint=f"change the signers with `aip release root {self.folder} --signer …`",
            )
        others = [key for key in _signed_by(draft, keys) if key.keyid != own_id] if draft else []
        if draft is None or replace or not others:
            draft = Metadata(wanted)
        elif not self._says(draft.signed, wanted):
            raise UsageError(
                f"{_labels(others)} signed another draft, whose content or expiry differs from yours",
                hint="compare your files and options with theirs, or discard their draft with --replace",
            )
        if signer is not None:
            draft.sign(signer, append=True)
        return draft

    def _says(self, draft: Signed, wanted: Signed) -> bool:
        """Return whether `draft` can stand in for `wanted`.

        Both must have the same content. `draft` must still be valid, and must not expire later than `wanted`.
        """
        alike = draft.to_dict() | {"expires": ""} == wanted.to_dict() | {"expires": ""}
        return alike and self._now < draft.expires <= wanted.expires + CLOCKS_DIFFER

    def _changed_root(self, change: Keys, expires: datetime) -> Root:
        old = {role: _keys(self._root, role) for role in (Root.type, Targets.type, Timestamp.type)}
        signers = _unique(change.signers) or old[Targets.type]
        if not signers:
            raise UsageError(
                "a new repository needs a signer", hint="name a signer's public key: --signer ada.pub.pem"
            )

        def chosen(given: Sequence[Key], role: str) -> list[Key]:
            """Return the keys for a TUF `role`: the keys in `given`, or else the role's current keys.

            One exception applies if `given` is empty. If the release signers held this role so far, the new release signers
            take it over.
            """
            follows = _ids(old[role]) == _ids(old[Targets.type])
            return _unique(given) or (signers if follows else old[role])

        root_signers = chosen(change.root_signers, Root.type)
        publishers = chosen(change.publishers, Timestamp.type)
        threshold = change.threshold or self._threshold(signers, Targets.type)
        if threshold > len(signers):
            raise UsageError(
                f"the threshold is too high: {len(signers)} signers cannot sign a release that needs {threshold} signatures",
                hint="lower --threshold",
            )
        same = _ids(root_signers) == _ids(signers)
        needed = {
            Root.type: (root_signers, threshold if same else self._threshold(root_signers, Root.type)),
            Targets.type: (signers, threshold),
            Snapshot.type: (publishers, 1),
            Timestamp.type: (publishers, 1),
        }
        return Root(
            self._root.signed.version + 1 if self._root else 1,
            None,
            expires,
            {key.keyid: key for keys, _ in needed.values() for key in keys},
            {role: Role(sorted(_ids(keys)), enough) for role, (keys, enough) in needed.items()},
        )

    def _threshold(self, keys: Sequence[Key], role: str) -> int:
        before = self._root.signed.roles[role].threshold if self._root else 0
        same = _ids(keys) == _ids(_keys(self._root, role))
        return before if same else min(len(keys), max(before, len(keys) // 2 + 1))

    def _until(self, valid: timedelta) -> datetime:
        if valid > SIGNED_FOR_MAX:
            raise UsageError(
                f"a signature cannot be valid for more than {SIGNED_FOR_MAX.days} days",
                hint="choose a shorter --expires, and sign again before it ends",
            )
        return self._now + valid

    # Publish --------------------------------------------------------------------------------------------------------

    def publish(self, publisher: Signer, valid: timedelta = PUBLISHED_FOR) -> str:
        """Publish the drafts that have enough signatures, and renew the current publication.

        If a draft cannot be published yet, return the reason; otherwise return "". If there is nothing to publish or renew,
        raise the reason as an error instead.
        """
        waits: ReleaseRefused | Denied | None = None
        for root in filter(None, (self._root_draft, self._root)):
            for release in filter(None, (self._release_draft, self._release)):
                try:
                    self._check(root, release, publisher.public_key)
                except (ReleaseRefused, Denied) as error:
                    waits = waits or error
                    continue
                self._write_publication(root, release, publisher, self._until(valid))
                return waits.message if waits else ""
        raise waits or NotFound(
            f"{self.folder} has no release", hint=f"aip release make CODE {self.folder} --key FILE"
        )

    def _check(self, root: Metadata[Root], release: Metadata[Targets], publisher: Key) -> None:
        """Raise the error that a platform would raise for this root and release, or `Denied` if the publisher is not
        authorized.
        """
        content = root.signed
        if not self._is_signed_root(root):
            raise self._unsigned("root", root, _keys(self._root or root, Root.type), f"root {self.folder}")
        if not content.get_verification_result(Targets.type, release.signed_bytes, release.signatures):
            raise self._unsigned("release", release, _keys(root, Targets.type), f"make CODE {self.folder}")
        for part, signed, command in (
            ("root", content, f"root {self.folder}"),
            ("release", release.signed, f"make CODE {self.folder}"),
        ):
            if signed.is_expired(self._now):
                raise ReleaseExpired(
                    f"the signed {part} {signed.version} has expired",
                    hint=f"sign it anew: aip release {command} --key FILE",
                )
        if publisher.keyid not in content.roles[Timestamp.type].keyids:
            raise Denied(
                f"{label(publisher)} may not publish here; the publishers are: {_labels(_keys(root, Timestamp.type))}",
                hint=f"change the publishers with `aip release root {self.folder} --publisher …`",
            )
        if self._archived(release.signed) is None:
            raise ReleaseAltered(
                f"the code of release {release.signed.version} is missing, or does not match its hash",
                hint=f"copy the `targets` folder too, or pack again: aip release make CODE {self.folder} --key FILE",
            )

    def _unsigned(self, part: str, what: Metadata[Any], keys: Sequence[Key], command: str) -> ReleaseUnsigned:
        signed = _labels(_signed_by(what, {key.keyid: key for key in keys})) or "nobody"
        return ReleaseUnsigned(
            f"{part} {what.signed.version} is signed by {signed}, which is not enough",
            hint=f"each signer runs: aip release {command} --key FILE",
        )

    def _write_publication(
        self, root: Metadata[Root], release: Metadata[Targets], publisher: Signer, expires: datetime
    ) -> None:
        version = self._timestamp.signed.version + 1 if self._timestamp else 1
        snapshot = Metadata(
            Snapshot(version, None, expires, {"targets.json": MetaFile(release.signed.version)})
        )
        timestamp = Metadata(Timestamp(version, None, expires, MetaFile(version)))
        snapshot.sign(publisher)
        timestamp.sign(publisher)
        self._write(f"metadata/{root.signed.version}.root.json", root)
        self._write(f"metadata/{release.signed.version}.targets.json", release)
        self._write(f"metadata/{version}.snapshot.json", snapshot)
        self._write("metadata/timestamp.json", timestamp)
        if root is self._root_draft:
            self._root_draft = None
            (self.folder / "draft" / "root.json").unlink()
        if release is self._release_draft:
            self._release_draft = None
            (self.folder / "draft" / "targets.json").unlink()
        self._root, self._release, self._timestamp = root, release, timestamp

    # Read -----------------------------------------------------------------------------------------------------------

    def parts(self) -> list[Json]:
        """Return a row for each piece of metadata, with the signatures that it has and needs.

        The pieces are the root (the list of trusted keys), the release, a draft of each, and the timestamp. The published root
        is checked against its own keys. The other pieces are checked against the newest root, which may be a draft.
        """
        newest = self._newest_root
        rows: tuple[tuple[str, Metadata[Any] | None, Metadata[Root] | None, str], ...] = (
            ("root", self._root, self._root, Root.type),
            ("root", self._root_draft, newest, Root.type),
            ("release", self._release, newest, Targets.type),
            ("release", self._release_draft, newest, Targets.type),
            ("timestamp", self._timestamp, newest, Timestamp.type),
        )
        return [self._part(part, what, root, role) for part, what, root, role in rows if what and root]

    def _part(self, part: str, what: Metadata[Any], root: Metadata[Root], role: str) -> Json:
        keys, signers = _keys(root, role), _keys(root, role)
        if what is self._root_draft:
            signers += _keys(self._root, role)
            enough = self._is_signed_root(what)
        else:
            enough = bool(root.signed.get_verification_result(role, what.signed_bytes, what.signatures))
        is_draft = what in (self._root_draft, self._release_draft)
        return {
            "part": part,
            "version": what.signed.version,
            "state": ("ready" if enough else "draft") if is_draft else "published",
            "signed_by": sorted(map(label, _signed_by(what, {key.keyid: key for key in signers}))),
            "threshold": root.signed.roles[role].threshold,
            "keys": sorted(map(label, keys)),
            "expires_at_s": what.signed.expires.timestamp(),
        }

    @property
    def _newest_root(self) -> Metadata[Root] | None:
        return self._root_draft or self._root

    def _published_root(self) -> Metadata[Root] | None:
        """Return the newest root, after verifying each version against the previous version, as platforms do."""
        last = None
        for version in count(1):
            root = self._read(f"metadata/{version}.root.json", Root)
            if root is None:
                return last
            if not _is_successor(root, last):
                raise ReleaseAltered(
                    f"{self.folder}/metadata/{version}.root.json is not signed by the root before it",
                    hint="restore the file: no platform accepts it as it is",
                )
            last = root
        return last

    def _is_signed_root(self, root: Metadata[Root]) -> bool:
        return root is self._root or _is_successor(root, self._root)

    def _published_release(self) -> Metadata[Targets] | None:
        if self._timestamp is None:
            return None
        snapshot = self._read(
            f"metadata/{self._timestamp.signed.snapshot_meta.version}.snapshot.json", Snapshot
        )
        version = snapshot.signed.meta["targets.json"].version if snapshot else 0
        release = self._read(f"metadata/{version}.targets.json", Targets)
        if release is None:
            raise ReleaseAltered(
                f"{self.folder}/metadata lacks files of the current release", hint="restore them"
            )
        return release

    def _draft(self, kind: type[T], published: Metadata[T] | None) -> Metadata[T] | None:
        """Return the draft of metadata type `kind` whose version follows `published`, or None.

        A draft with an older version number was left by an interrupted publication, and is ignored.
        """
        draft = self._read(f"draft/{kind.type}.json", kind)
        following = published.signed.version + 1 if published else 1
        return draft if draft is not None and draft.signed.version == following else None

    def _read(self, name: str, kind: type[T]) -> Metadata[T] | None:
        path = self.folder / name
        try:
            with path.open("rb") as file:
                metadata: Metadata[T] = Metadata.from_bytes(file.read(METADATA_BYTES_MAX))
        except FileNotFoundError:
            return None
        except (DeserializationError, OSError) as error:
            raise ReleaseAltered(f"{path} cannot be read: {error}", hint="restore the file") from None
        if not isinstance(metadata.signed, kind):
            raise ReleaseAltered(f"{path} has no {kind.type} metadata", hint="restore the file")
        return metadata

    def _write(self, name: str, content: Metadata[Any] | bytes) -> None:
        path = self.folder / name
        path.parent.mkdir(exist_ok=True)
        data = content if isinstance(content, bytes) else content.to_bytes(JSONSerializer())
        # The web server runs as another user and must read the file.
        write_private(path, data, replace=True, mode=0o644)

    # Code -----------------------------------------------------------------------------------------------------------

    def _archive(self, code: Path) -> bytes:
        """Pack the code in a folder into an archive.

        Raises `UsageError` if the folder contains something that must not be published.
        """
        if not code.is_dir():
            raise UsageError(f"there is no folder {code}")
        if self.folder.resolve().is_relative_to(code.resolve()):
            raise UsageError(
                f"the repository {self.folder} is in {code}, and would be in each release",
                hint="move the repository out of the code's folder",
            )
        files = files_of(code)
        if not any(file.suffix not in NO_CODE for file in files):
            raise UsageError(f"there is no code in {code}")
        if keys := private_keys(code, files):
            raise UsageError(
                f"{keys[0]} is a private key or contains one, and would be published",
                hint="move it elsewhere",
            )
        archive = packed(code)
        if len(archive) > ARCHIVE_BYTES_MAX:
            raise ReleaseTooLarge(f"the code takes {len(archive)} bytes, the limit is {ARCHIVE_BYTES_MAX}")
        return archive

    def _archived(self, release: Targets) -> bytes | None:
        """Return a release's code archive, or None if it is missing or does not match the release's hash."""
        file = release.targets.get(CODE)
        if file is None or "sha256" not in file.hashes:
            return None
        try:
            data = (self.folder / _place(file)).read_bytes()
            file.verify_length_and_hashes(data)
        except OSError, LengthOrHashMismatchError:
            return None
        return data


def _place(file: TargetFile) -> str:
    return f"targets/{file.hashes['sha256']}.{CODE}"


def _content(archive: bytes) -> str:
    """Return the digest of an archive's files, regardless of how they are compressed."""
    with tempfile.TemporaryDirectory(prefix="aip-release-") as folder:
        unpack(archive, Path(folder))
        return digest_of(Path(folder), files_of(Path(folder)))


def _is_successor(root: Metadata[Root], last: Metadata[Root] | None) -> bool:
    """Return whether `root` is the version after `last`, and is signed by enough signers of both versions."""
    if root.signed.version != (last.signed.version + 1 if last else 1):
        return False
    before = last.signed if last else None
    return bool(root.signed.get_root_verification_result(before, root.signed_bytes, root.signatures))


def _signed_by(what: Metadata[Any], keys: Mapping[str, Key]) -> list[Key]:
    """Return the keys that have validly signed the metadata."""

    def is_valid(signature: Signature) -> bool:
        try:
            keys[signature.keyid].verify_signature(signature, what.signed_bytes)
        except KeyError, UnverifiedSignatureError:
            return False
        return True

    return [keys[signature.keyid] for signature in what.signatures.values() if is_valid(signature)]


def _keys(root: Metadata[Root] | None, role: str) -> list[Key]:
    return [root.signed.keys[id] for id in root.signed.roles[role].keyids] if root else []


def _ids(keys: Iterable[Key]) -> set[str]:
    return {key.keyid for key in keys}


def _unique(keys: Iterable[Key]) -> list[Key]:
    return list({key.keyid: key for key in keys}.values())


def _labels(keys: Iterable[Key]) -> str:
    return ", ".join(sorted(map(label, keys)))
