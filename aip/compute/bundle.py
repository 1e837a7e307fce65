"""Bundles: the code beside a plan, stored under the digest of its content, or zipped for upload to a gateway.

`pack(folder)` copies a bundle into `code/DIGEST/`, from which cells import it. An edit after `aip submit` therefore changes no
running agent, and edited code gets a new digest, a new pool and new processes.

A bundle contains every file under the folder except hidden files, caches, virtual environments, and files that an
`.aipignore` names. Its digest covers paths and contents in sorted order, so it does not depend on the folder's location. On the
platform's own machine, a `knowledge` folder that does not fit into the bundle is left out and read in place. An
application that embeds the platform stores only its code (`application_files.py`).

Large files are stored once for all bundles (`large_files.py`), and have a limit of their own on the platform's machine. A
symbolic link to a file counts as that file. A link that leaves the folder is refused if the code goes to a sandbox or a gateway,
since the folder may be a stranger's. Other links are left out with a warning.

Bundles are not encrypted, and are sent to other nodes and gateways. A bundle therefore omits AIP's own secrets, even if they
lie beside the plan. These secrets are data directories, nodes' key shares and replicas, and people's signing keys and recovery
key shares.

Other files with a private key, and files of variables such as `prod.env`, are *withheld*: they are not copied, and a warning
names them. They count towards the digest, so a folder has the same version as under the releases that copied them.

Files that git ignores are copied with a warning, since they may be generated code. In an encrypted data directory, `knowledge`
documents are stored encrypted beside the bundle (`knowledge.py`). They still count towards the digest.
"""

from __future__ import annotations

import codecs
import contextlib
import hashlib
import io
import json
import os
import re
import shutil
import tempfile
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, NamedTuple

from ..base.ids import NOTEBOOK
from ..base.system.private_file import forwarding_root, write_private
from ..base.system.sized_cache import SizedCache
from ..errors import AIPError, InvalidPayload, Undelivered, UsageError
from ..storage.crypto.key_pair import PRIVATE_HEAD
from ..storage.settings import DEFAULT_LIMITS, Home, Limits
from .large_files import LARGE_BYTES, LARGE_FILES_BYTES_MAX, copy_into, hash_of, remove_unused

if TYPE_CHECKING:
    from .ignore import IgnoreFile

IGNORE_FILE = ".aipignore"
# This file in a stored bundle names the project folder that was copied (`Origin`). The file's modification time starts at 0. It
# is set once a run or a second submission uses the bundle.
ORIGIN_FILE = ".aip-origin"
NOTEBOOK_FILE = f"{NOTEBOOK}.py"
SKIPPED = frozenset({"__pycache__", "node_modules", "build", "dist"})
_BUILT = ("build", "dist")  # Build output, which is bundled only inside `knowledge` and `skills` folders.
FILES_MAX = 20_000
# The maximum number of files to scan, including those of a `knowledge` folder that is read in place.
LOOKED_AT_MAX = 120_000
KEYS_NAMED_MAX = 10  # The maximum number of file names in one warning.
# The number of recent warnings that are remembered to avoid repeats, since one command may pack a folder several times.
WARNINGS_MAX = 100
# Enough to remember the digests of 1,024 bundles already searched for secret files.
SEARCHED_BYTES_MAX = 64 << 10
# A folder with one of these files is skipped: it is a virtual environment, a data directory, or a node's store of key shares.
_MARKS = ("pyvenv.cfg", "platform/effects.key", "holder.key")
# The subfolders to skip if the plan is in the data directory itself.
_OF_HOME = (
    "artifacts",
    "audit",
    "cache",
    "code",
    "keys",
    "memory",
    "operators",
    "platform",
    "runs",
    "secrets",
    "state",
)
_REPLICA = re.compile(r"replica-[0-9a-f]{16}")
_RECOVERY_SHARE = b"AIP RECOVERY SHARE"
# How much of a file is searched for `_RECOVERY_SHARE`. In a recovery key share, up to 16 people's names precede that marker.
_HEAD_BYTES = 4_096
# Larger files are not checked for being a signing key. An encrypted Ed25519 key takes 350 bytes.
_KEY_BYTES_MAX = 1_024

_withheld: SizedCache[str, frozenset[Path]] = SizedCache(SEARCHED_BYTES_MAX)


class _BundleFiles(NamedTuple):
    files: list[Path]
    in_place: list[Path]  # The `knowledge` folders that do not fit into the bundle.
    passed: list[Path]  # The paths that are left out: some symbolic links, and folders named in `SKIPPED`.


class Origin(NamedTuple):
    """The source of a bundle: the project folder, and the files copied from it.

    Listing the bundle would not give these files, because agents may add scratch files to the bundle later.
    """

    folder: str  # The folder of the latest local submission, or "" for an upload.
    # Hashes of the names of the copied files and folders. Plain names would reveal the names of encrypted documents.
    paths: frozenset[str]

    def has(self, name: str) -> bool:
        """Return whether the file `name` was copied into the bundle, or exists in the project folder now."""
        return self.has_copy(name) or bool(self.folder and os.path.isfile(os.path.join(self.folder, name)))

    def has_copy(self, name: str | Path) -> bool:
        return _name_digest(name) in self.paths


def _name_digest(name: str | Path) -> str:
    return hashlib.sha256(os.fsencode(name)).hexdigest()[:16]


def origin_of(bundle: Path) -> Origin | None:
    """Return a bundle's origin, or None for a bundle from an earlier release or a folder that is not a bundle."""
    try:
        folder, paths = json.loads((bundle / ORIGIN_FILE).read_text())
    except FileNotFoundError, ValueError, TypeError:
        return None
    return Origin(folder, frozenset(paths))


def _write_origin(bundle: Path, folder: str, files: list[Path]) -> None:
    paths = {*files, *(parent for file in files for parent in file.parents)}
    path, text = bundle / ORIGIN_FILE, json.dumps([folder, sorted(map(_name_digest, paths))])
    if not path.exists() or (folder and path.read_text() != text):
        write_private(path, text, replace=True, sync=False)
        path.chmod(0o644)


def files_with_ignored(folder: Path) -> list[Path]:
    """Return the first `FILES_MAX` files that a bundle would contain without `.aipignore`."""
    root, files = folder.resolve(), []
    with contextlib.suppress(OSError):  # An ignored folder may be unreadable.
        for path in islice(_walk(root, Home.find().root.resolve(), "", None, []), FILES_MAX):
            files.append(path.relative_to(root))
    return files


@contextlib.contextmanager
def temporary_copy(folder: Path) -> Iterator[Path]:
    """Yield a temporary bundle, so that a check sees the same files as agents. If bundling fails, yield `folder` itself."""
    with tempfile.TemporaryDirectory(prefix="aip-check-") as scratch:
        copy = Path(scratch).resolve()
        try:
            files = files_of(folder)
            for path in (files := without_secrets(folder, files, digest_of(folder, files))):
                (copy / path).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(folder / path, copy / path)
            _write_origin(copy, str(folder.resolve()), files)
        except OSError, UsageError:
            copy = folder
        yield copy


def files_of(folder: Path, limits: Limits = DEFAULT_LIMITS, ignore_file: str = IGNORE_FILE) -> list[Path]:
    """Return the sorted relative paths of a bundle's files. Raises `UsageError` if the bundle is too large."""
    return _choose(folder, limits, ignore_file, is_whole=False).files


def _choose(
    folder: Path, limits: Limits, ignore_file: str, *, is_whole: bool, sent_to: str = ""
) -> _BundleFiles:
    """Select a bundle's files.

    A `knowledge` folder that is too large is left out, to be read from the project folder. With `is_whole`, it is an error.
    `sent_to` names a place that gets each bundle whole. Large files then count towards the limit of the code.
    """
    root, home = folder.resolve(), Home.find().root.resolve()
    passed: list[tuple[Path, IgnoreFile | None]] = []

    def sized(inside: Path, patterns: IgnoreFile | None = None) -> dict[Path, int]:
        paths = islice(_walk(inside, home, ignore_file, patterns, passed), LOOKED_AT_MAX + 1)
        return {path.relative_to(root): path.stat().st_size for path in paths}

    def fits(sizes: Mapping[Path, int]) -> bool:
        return len(sizes) <= FILES_MAX and sum(sizes.values()) <= limits.bundle_bytes_max

    sizes, in_place, large = sized(root), [], dict[Path, int]()
    links = _links_to_files(root, [*sizes], [path for path, _ in passed], home)
    sizes |= {link: (root / link).stat().st_size for link in links}
    if is_whole:
        refuse_outer_links(root, links)
    if not fits(sizes) and len(sizes) <= LOOKED_AT_MAX:
        from .knowledge import SETTING, served_folders

        folders = served_folders(root, [*sizes], [SETTING])
        within = {
            served: [file for file in sizes if file.parts[: len(served.parts)] == served.parts]
            for served in sorted(folders)
        }
        if not sent_to:
            others = sizes.keys() - {file for files in within.values() for file in files}
            large = {file: sizes.pop(file) for file in others if sizes[file] >= LARGE_BYTES}
        for served in sorted(within, key=lambda name: -sum(map(sizes.__getitem__, within[name]))):
            if not fits(sizes) and any(map(sizes.__contains__, within[served])):
                in_place.append(served)
                for file in within[served]:
                    sizes.pop(file, None)
    if is_whole and in_place and fits(sizes):
        raise UsageError(
            f"the knowledge folder {some_names(in_place)} is too large to be sent with the code: "
            f"the limit for code and documents together is {limits.bundle_bytes_max >> 20} MiB and {FILES_MAX:,} files",
            hint="make the folder smaller, or run `aip submit` on the platform's own machine without a gateway or a project, "
            "so that the folder is read in place instead of being copied",
        )
    if fits(sizes) and any(path.name in _BUILT and path.parent != root for path, _ in passed):
        from .knowledge import served_folders

        folders = served_folders(root, [*sizes])
        for path, patterns in passed:  # This list grows during the loop, as `sized` finds more skipped paths.
            above = set(path.relative_to(root).parents)
            is_served = not above.isdisjoint(folders) and above.isdisjoint(in_place)
            if is_served and path.name in _BUILT and _is_entered(path, home):
                with contextlib.suppress(OSError):  # An unreadable folder is reported as skipped.
                    sizes = more if fits(more := sizes | sized(path, patterns)) else sizes
    if len(sizes) > FILES_MAX:
        raise UsageError(
            f"{folder} has more than {FILES_MAX} files",
            hint=f"put the plan and its agents into a folder of their own, or list the rest in {IGNORE_FILE}",
        )
    if not fits(sizes):
        what = (
            f"the code beside the plan, which is sent whole to {sent_to},"
            if sent_to
            else "the code beside the plan"
        )
        raise _too_large(what, sizes, limits.bundle_bytes_max, "bundle_bytes_max")
    if sum(large.values()) > LARGE_FILES_BYTES_MAX:
        raise _too_large(
            "the sum of the large files beside the plan",
            large,
            LARGE_FILES_BYTES_MAX,
            "LARGE_FILES_BYTES_MAX",
        )
    left_out = [name for path, _ in passed if (name := path.relative_to(root)) not in links]
    return _BundleFiles(sorted(sizes | large), in_place, left_out)


def _too_large(what: str, sizes: Mapping[Path, int], bytes_max: int, limit: str) -> UsageError:
    size, largest = max((size, path) for path, size in sizes.items())
    return UsageError(
        f"{what} takes {sum(sizes.values()) >> 20} MiB, the limit is {bytes_max >> 20} MiB ({limit})",
        hint=f"the largest file is {largest} ({size >> 20} MiB); list it in {IGNORE_FILE}, "
        "or keep data outside and pass its path as an input",
    )


def _links_to_files(root: Path, files: list[Path], passed: list[Path], home: Path) -> list[Path]:
    """Return the skipped links that count as files: those to a file that is no secret, outside of the folders of documents."""
    from .private_keys import is_env_file

    def is_taken(link: Path) -> bool:
        if not (link.is_symlink() and os.path.isfile(link) and os.access(link, os.R_OK)):
            return False
        file = link.resolve()
        is_of_aip = not all(_is_entered(up, home) for up in file.parents if not root.is_relative_to(up))
        return not (is_of_aip or is_env_file(file) or _is_signing_key(file) or _is_recovery_share(file))

    links = [path.relative_to(root) for path in passed if is_taken(path)]
    if all(len(link.parts) == 1 for link in links):
        return links
    from .knowledge import served_folders

    served = served_folders(root, [*files, *links])
    return [link for link in links if served.isdisjoint(link.parents)]


def refuse_outer_links(folder: Path, files: list[Path]) -> None:
    """Raise `UsageError` if one of the files of a folder's bundle is a link to a file elsewhere."""
    root = folder.resolve()
    links = (file for file in files if (root / file).is_symlink())
    if outer := [link for link in links if not (root / link).resolve().is_relative_to(root)]:
        raise UsageError(
            f"links that leave the plan's folder are not sent to a sandbox or to another machine: {some_names(outer)}",
            hint=f"put each file there itself, as with `cp --remove-destination`, or list the link in {IGNORE_FILE}",
        )


def _warn_of_links(root: Path, left_out: list[Path]) -> None:
    if links := [path for path in left_out if (root / path).is_symlink()]:
        warn_once(
            f"warning: these symbolic links are not copied with the code of {str(root)!r}: {some_names(links)}\n"
            "  they lead to a folder, to a secret or nowhere, or lie among documents; "
            f"put there what agents need, or list them in {IGNORE_FILE}"
        )


def files_to_copy(folder: Path, limits: Limits = DEFAULT_LIMITS) -> list[Path]:
    """Return the files to send elsewhere as a bundle. Warns about withheld files, git-ignored files and skipped documents."""
    files, _, passed = _choose(folder, limits, IGNORE_FILE, is_whole=True, sent_to="another machine")
    _warn_of_links(folder.resolve(), passed)
    if nested := [path for path in passed if len(path.parts) > 1]:
        from .knowledge import served_folders

        served = served_folders(folder, files)
        entered = {up for file in files for up in file.parents}
        if lost := [path for path in nested if path not in entered and not served.isdisjoint(path.parents)]:
            warn_once(
                f"warning: these links and folders of `knowledge` or `skills` are skipped: {some_names(lost)}"
            )
    files = without_secrets(folder, files, digest_of(folder, files))
    _warn_of_ignored(folder.resolve(), tuple(files))
    return files


@lru_cache(1)  # Run git only once for a program that submits the same folder repeatedly.
def _warn_of_ignored(folder: Path, files: tuple[Path, ...]) -> None:
    if not any(
        map(os.path.exists, (folder / ".gitignore", *(up / ".git" for up in (folder, *folder.parents))))
    ):
        return
    from .ignore import ignored_by_git

    if (ignored := ignored_by_git(folder, files)) is None:
        with contextlib.suppress(UsageError):  # An error in `.gitignore` is no reason to refuse a plan.
            ignored = sorted(set(files) - set(files_of(folder, ignore_file=".gitignore")))
    if ignored:
        warn_once(
            f"warning: files that git ignores are copied with the code of {str(folder)!r}: {some_names(ignored)}\n"
            f"  to keep them out, list them in {IGNORE_FILE} beside the plan"
        )


def some_names(files: Sequence[Path | str]) -> str:
    more = f" and {len(files) - KEYS_NAMED_MAX} more" if len(files) > KEYS_NAMED_MAX else ""
    return ", ".join(repr(str(file)) for file in files[:KEYS_NAMED_MAX]) + more


def without_secrets(folder: Path, files: list[Path], digest: str = "") -> list[Path]:
    """Return `files` without those that are withheld, and warn of these. With the files' `digest`, the search is cached."""
    from .private_keys import is_env_file, private_keys

    if not digest or (withheld := _withheld.get(digest)) is None:
        withheld = frozenset({*private_keys(folder, files), *filter(is_env_file, files)})
        _withheld.put(digest, withheld, len(digest) + sum(len(str(file)) for file in withheld))
    if withheld:
        warn_once(
            f"warning: private keys and .env files are not copied with the code of {str(folder.resolve())!r}: "
            f"{some_names(sorted(withheld))}\n"
            f"  agents get them through `aip secret set` or the plan's `env_file`; to silence this, list them in {IGNORE_FILE}"
        )
    return [file for file in files if file not in withheld]


@lru_cache(WARNINGS_MAX)
def warn_once(message: str) -> None:
    import logging

    # If the program has not configured logging, Python prints this warning to stderr.
    logging.getLogger("aip.bundle").warning(message)


def _walk(
    folder: Path,
    home: Path,
    ignore_file: str,
    patterns: IgnoreFile | None,
    passed: list[tuple[Path, IgnoreFile | None]],
) -> Iterator[Path]:
    """Yield the files under `folder` that belong in a bundle.

    Symbolic links are skipped, and so are folders such as `build` (`SKIPPED`). The skipped paths are appended to the list
    `passed`, each with the ignore patterns in force there.
    """
    if ignore_file and (folder / ignore_file).is_file():
        from .ignore import IgnoreFile

        patterns = IgnoreFile(folder / ignore_file, patterns)
    for entry in sorted(os.scandir(folder), key=lambda entry: entry.name):
        if entry.name.startswith(".") or entry.name.endswith((".pyc", ".egg-info")):
            continue
        path = Path(entry.path)
        if patterns and patterns.ignores(path, entry.is_dir(follow_symlinks=False)):
            continue
        if entry.is_symlink() or (
            entry.name in SKIPPED and not os.path.exists(path / "__init__.py")
        ):  # A folder named `build` that is a Python package is not skipped.
            if entry.name != "__pycache__":
                passed.append((path, patterns))
        elif entry.is_dir():
            if _is_entered(path, home):
                yield from _walk(path, home, ignore_file, patterns, passed)
        elif entry.is_file() and not _is_signing_key(entry) and not _is_recovery_share(path):
            yield path


def files_below(folder: Path, patterns: IgnoreFile | None) -> Iterator[Path]:
    """Yield the files to copy from a folder that a plan names. `patterns` are those of the folders above it."""
    home, passed = Home.find().root.resolve(), list[tuple[Path, "IgnoreFile | None"]]()
    yield from _walk(folder, home, IGNORE_FILE, patterns, passed)
    for path, inner in passed:  # This list grows during the loop.
        if path.name in _BUILT and path.is_dir() and _is_entered(path, home):
            yield from _walk(path, home, IGNORE_FILE, inner, passed)


def _is_entered(folder: Path, home: Path) -> bool:
    is_marked = any(os.path.exists(f"{folder}/{mark}") for mark in _MARKS)
    is_of_home = folder == home or (folder.name in _OF_HOME and folder.parent == home)
    return not (is_marked or is_of_home or _REPLICA.fullmatch(folder.name) or folder.is_symlink())


def _is_signing_key(entry: os.DirEntry[str] | Path) -> bool:
    if entry.stat().st_size > _KEY_BYTES_MAX:
        return False
    with open(entry, "rb") as file:
        return file.read().removeprefix(codecs.BOM_UTF8).startswith(PRIVATE_HEAD.rstrip())


def _is_recovery_share(path: Path) -> bool:
    if path.suffix != ".share":
        return False
    with path.open("rb") as file:
        return _RECOVERY_SHARE in file.read(_HEAD_BYTES)


def digest_of(folder: Path, files: list[Path], apart: Mapping[str, bytes] | None = None) -> str:
    """Return the digest of the files' names and contents.

    Contents are read from `folder`. If the mapping `apart` has a file's relative path, its bytes are used instead.
    """
    digest = hashlib.sha256()
    for path in files:
        name = path.as_posix().encode()
        if apart and (data := apart.get(path.as_posix())) is not None:
            size, hash = len(data), hashlib.sha256(data).hexdigest()
        else:
            size, hash = (folder / path).stat().st_size, hash_of(folder / path)
        digest.update(len(name).to_bytes(4, "big") + name + size.to_bytes(8, "big") + bytes.fromhex(hash))
    return digest.hexdigest()


def pack(
    folder: Path,
    store: Path,
    limits: Limits = DEFAULT_LIMITS,
    *,
    is_upload: bool = False,
    is_whole: bool = False,
) -> tuple[str, Path]:
    """Store `folder` as a bundle in `store`, and return the bundle's digest and path. The copy is made once, atomically.

    If `is_whole` is set, a `knowledge` folder that does not fit is an error, instead of being read in place.
    """
    root = folder.resolve()
    # For an upload, apply no ignore patterns: its sender has already chosen the files, and the patterns are untrusted.
    files, in_place, passed = _choose(
        root,
        limits,
        "" if is_upload else IGNORE_FILE,
        is_whole=is_whole or is_upload,
        sent_to=copies_of(store),
    )
    _warn_of_links(root, passed)
    if in_place:
        warn_once(
            f"warning: knowledge that is too large to be copied with the code is read in place: {some_names(in_place)}\n"
            f"  keep it there while the plan runs; to silence this, list it in {IGNORE_FILE}"
        )
    digest, place = store_files(root, files, store, is_upload=is_upload)
    if not is_upload:
        _warn_of_ignored(root, tuple(without_secrets(root, files, digest)))
    return digest, place


def copies_of(store: Path) -> str:
    """Name the place that keeps a whole copy of each bundle in `store`, or return "" if there is none."""
    home = Home(store.parent)
    return "the database" if home.has_database else "the replicas" if home.is_replicated else ""


def with_notebook(files: list[Path], notebook: bytes) -> tuple[list[Path], dict[str, bytes]]:
    """Add the module with a notebook's classes to `files`, if there is one. Also return its content by name."""
    return (sorted({*files, Path(NOTEBOOK_FILE)}), {NOTEBOOK_FILE: notebook}) if notebook else (files, {})


def store_files(
    root: Path, files: list[Path], store: Path, *, is_upload: bool = False, notebook: bytes = b""
) -> tuple[str, Path]:
    """Store these files of the folder `root` as a bundle in `store`, and return the bundle's digest and path."""
    every, made = with_notebook(files, notebook)
    # Always hash the contents, because sizes and times do not reveal every edit.
    digest = digest_of(root, every, made)
    copied = without_secrets(root, files, digest)
    secret, (files, _) = {*files} - {*copied}, with_notebook(copied, notebook)
    place, origin = store / digest, "" if is_upload else str(root)
    if renewed(place):
        _write_origin(place, origin, files)
    else:
        store.mkdir(mode=0o700, parents=True, exist_ok=True)
        fresh = Path(tempfile.mkdtemp(prefix=".new-", dir=store))
        try:
            documents = _documents_apart(root, copied, place)
            for path in copied:
                if path.as_posix() not in documents:
                    copy_into(store, root / path, fresh / path)
            for name, data in made.items():
                (fresh / name).write_bytes(data)
            withheld = {path.as_posix(): (root / path).read_bytes() for path in secret}
            if digest_of(fresh, every, documents | withheld) != digest:
                raise UsageError(f"{root} changed while its files were being copied", hint="submit again")
            if documents:
                from ..documents.encrypted import write_documents

                write_documents(place, documents)
            _write_origin(fresh, origin, files)
            os.utime(fresh / ORIGIN_FILE, (0, 0))
            make_readable(fresh)
            try:
                fresh.rename(place)
            except OSError:
                # The failure is harmless if the bundle exists by now, because another process stored the same code first.
                if not renewed(place):
                    raise
        finally:
            shutil.rmtree(fresh, ignore_errors=True)
            remove_unused(store)
    return digest, place


def _documents_apart(root: Path, files: list[Path], place: Path) -> dict[str, bytes]:
    """Return the `knowledge` documents to store apart from the bundle, if the data directory is encrypted."""
    from ..storage.at_rest import sealed_home_of

    if sealed_home_of(place) is None:
        return {}
    from .knowledge import is_sealing, split  # Import late: only encrypted data directories need this.

    chosen = split(root, files).documents if is_sealing(place) else ()
    return {path.as_posix(): (root / path).read_bytes() for path in chosen}


def renewed(place: Path) -> bool:
    """Reset a bundle's age so that retention keeps it (`actors/retention/code.py`). Return False if it does not exist."""
    from ..storage.at_rest import held

    try:
        with held(place.parent):
            os.utime(place)
            mark_used(place)
    except FileNotFoundError:
        return False
    return True


def send_to_holder(home: Home, digest: str) -> None:
    """Give the platform's holder a bundle and the files beside it, if the data directory is the cache of a database."""
    if root := forwarding_root(home.runs):
        from ..base.system.forwarding import channel, request

        place = home.code / digest
        paths = [*place.rglob("*"), *home.code.glob(f"{digest}.*"), *home.code.glob("*@*.use")]
        names = [
            os.path.relpath(path, root)
            for path in paths
            if path.is_file() and "__pycache__" not in path.parts
        ]
        with channel(root):
            if missing := request(root, "missing_code", place, names):
                request(root, "code", place, {name: (root / name).read_bytes() for name in missing})


def mark_used(place: Path) -> None:
    """Mark a bundle as used, so that `removed_if_refused` does not delete it after a failed submission."""
    if _is_unused(place):
        os.utime(place / ORIGIN_FILE)


def _is_unused(place: Path) -> bool:
    return (place / ORIGIN_FILE).exists() and (place / ORIGIN_FILE).stat().st_mtime == 0


@contextlib.contextmanager
def removed_if_refused(home: Home, digest: str) -> Iterator[None]:
    """Wrap the submission of a plan. If the submission fails, delete its bundle `digest`.

    The bundle is kept if a run or another submission has used it.
    """
    try:
        yield
    except Undelivered:  # No answer came, so the platform may have accepted the run: keep the bundle.
        raise
    except AIPError:
        from ..storage.at_rest import held
        from .environment import remove_values

        aside = home.code / f".gone-{os.urandom(8).hex()}"  # Retention removes this folder after a crash.
        with contextlib.suppress(OSError), held(home.code):
            if _is_unused(home.code / digest):
                (home.code / digest).rename(aside)
                remove_values(home, digest)
                for path in home.code.glob(f"{digest}.*"):
                    path.unlink()
        shutil.rmtree(aside, ignore_errors=True)
        remove_unused(home.code)
        raise


def make_readable(place: Path) -> None:
    """Make the files readable for an agent in an image, which runs as another user. The store itself stays private."""
    for folder, _, names in os.walk(place):
        os.chmod(folder, 0o755)  # noqa: S103 - that is the purpose
        for name in names:
            os.chmod(os.path.join(folder, name), 0o644)


# As a zip file ----------------------------------------------------------------------------------------------------------


NO_CODE = (".yaml", ".yml")  # Files with these suffixes cannot be imported as code.
_FIXED = (1980, 1, 1, 0, 0, 0)  # A fixed date, so that the same folder gives the same archive.


def packed(folder: Path) -> bytes:
    """Return a folder's bundle as a zip file."""
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w", zipfile.ZIP_DEFLATED) as archive:
        for path in files_to_copy(folder):
            archive.writestr(zipfile.ZipInfo(path.as_posix(), _FIXED), (folder / path).read_bytes())
    return data.getvalue()


def unpack(data: bytes, folder: Path) -> bool:
    """Extract an untrusted archive into an empty folder, and return whether any of its files is code.

    Only plain files below the folder are written, within the limits of a bundle, whatever sizes the archive claims. Raises
    `InvalidPayload`.
    """
    has_code, left = False, DEFAULT_LIMITS.bundle_bytes_max
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            entries = [entry for entry in archive.infolist() if not entry.is_dir()]
            if len(entries) > FILES_MAX:
                raise InvalidPayload(f"too many files: a bundle of more than {FILES_MAX} files")
            for entry in entries:
                place = folder / _plain_name(entry.filename)
                with archive.open(entry) as file:
                    content = file.read(left + 1)
                left -= len(content)
                if left < 0:
                    raise InvalidPayload(
                        f"bundle too large: the code beside the plan takes more than {DEFAULT_LIMITS.bundle_bytes_max >> 20} MiB"
                    )
                place.parent.mkdir(parents=True, exist_ok=True)
                with place.open("xb") as written:
                    written.write(content)
                has_code |= place.suffix not in NO_CODE
    except (zipfile.BadZipFile, NotImplementedError, RuntimeError, EOFError, OSError) as error:
        raise InvalidPayload(f"the bundle is not a zip file of plain files: {error}") from None
    return has_code


def _plain_name(name: str) -> PurePosixPath:
    path = PurePosixPath(name)
    if path.is_absolute() or not path.parts or ".." in path.parts or "\\" in name or "\0" in name:
        raise InvalidPayload(f"invalid path: a bundle cannot contain the file {name[:200]!r}")
    return path
