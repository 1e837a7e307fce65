"""Reads, checks and packs policy bundles in OPA's layout, as a folder or a `.tar.gz`.

The layout is defined at https://www.openpolicyagent.org/docs/management-bundles:

    .manifest           JSON: `revision`, `roots` (default: all of `data`), `rego_version` (only 1 is supported)
    **/*.rego           modules; `*_test.rego` are the bundle's own tests, which only `load_gate.py` runs
    **/data.json        data, mounted at the path of its folder; as YAML in data.yaml or data.yml (`data_file.py`)
    .signatures.json    optional: a signature over all files (`signature.py`)

Every `Bundle` has these guarantees. All file paths are normalised and stay inside the bundle. Every size and count is within
the limits below. Every package and every data value lies under the manifest's `roots`. No two files define the same data value.
If a signature was required, it covers every file.

The same files always yield the same archive bytes and the same digest. `revision` comes from the manifest, and defaults to the
digest.

A `Bundle` may still contain invalid Rego. `load_gate.py` checks the Rego.

AIP rejects three things that OPA would load: a delta bundle (patch.json), a `.manifest` in a subfolder, and a manifest with
WebAssembly rules.

Other files are not part of a bundle, as in OPA: they are neither read from a folder nor taken from an archive. Folders whose
names begin with a dot (.git, .venv) are skipped.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import itertools
import re
import stat
import tarfile
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from .data_file import DATA_FILES, parse
from .decision import BundleRejected
from .lexer import package_of, strings
from .rules import RuleBook
from .signature import SIGNATURES, Trust, verify

MANIFEST = ".manifest"
RULES_FILES = ("rules.yaml", "rules.yml")  # `rollout.read` converts these files into bundle data.
# The limit on a policy bundle's unpacked size. Every cell holds the bundle in memory.
BUNDLE_BYTES_MAX = 32 * 2**20
ARCHIVE_BYTES_MAX = 16 * 2**20
# The size limit of a Rego module. It is low, since a cell is blocked while it parses one.
MODULE_BYTES_MAX = 2**20
FILES_MAX = 2_000  # The maximum number of files in a policy bundle.
ENTRIES_MAX = 20_000  # The maximum number of files and folders visited, including skipped ones.
DEPTH_MAX = 32
PATH_CHARS_MAX = 512
_PART = re.compile(r"[A-Za-z0-9_.@=+-]{1,128}\Z")


@dataclass(frozen=True, slots=True)
class Module:
    path: str
    text: str
    package: tuple[str, ...]

    @property
    def is_test(self) -> bool:
        return self.path.endswith("_test.rego")


@dataclass(frozen=True)
class Bundle:
    """The validated files of one policy. `digest` identifies their content."""

    files: Mapping[str, bytes] = field(repr=False, hash=False, compare=False)
    digest: str
    revision: str
    roots: tuple[str, ...]
    modules: tuple[Module, ...] = field(repr=False, hash=False, compare=False)
    data: Mapping[str, Any] = field(repr=False, hash=False, compare=False)
    signed_by: str = ""  # The key id whose signature was verified.

    @property
    def served(self) -> tuple[Module, ...]:
        """The modules used for decisions, which excludes the tests."""
        return tuple(module for module in self.modules if not module.is_test)

    @property
    def data_files(self) -> tuple[str, ...]:
        return tuple(name for name in self.files if _is_data(name))

    def place_of(self, rule: str) -> tuple[str, int]:
        """Return the file and line where a rule's id appears in the sources, or ("", 0) if it does not."""
        return self._places.get(rule, ("", 0))

    @cached_property
    def _places(self) -> dict[str, tuple[str, int]]:
        places: dict[str, tuple[str, int]] = {}
        for module in self.served:
            for text, line in strings(module.text):
                places.setdefault(text, (module.path, line))
        return places | {f"rules.{rule.name}": (rule.file, rule.line) for rule in RuleBook(self.data).rules}


def read(path: Path, trust: Trust | None = None) -> Bundle:
    """Read a policy bundle from a folder or an archive. With `trust`, one of its keys must have signed every file."""
    if path.is_dir():
        return from_files(_read_folder(path), trust)
    try:
        with path.open("rb") as file:
            archive = file.read(ARCHIVE_BYTES_MAX + 1)
    except OSError as error:
        raise BundleRejected(
            f"no policy bundle at {path}: {error.strerror}", hint="name a folder or a .tar.gz"
        ) from error
    return unpack(archive, trust)


def unpack(archive: bytes, trust: Trust | None = None) -> Bundle:
    return from_files(_read_archive(archive), trust)


def from_files(files: Mapping[str, bytes], trust: Trust | None = None) -> Bundle:
    """Validate files, given by name, and build a `Bundle` from them. `read` and `unpack` both call this."""
    files = {name: files[name] for name in sorted(files) if _belongs(name)}
    _check_sizes(files)
    signed_by = verify(files, trust) if trust is not None else ""
    revision, roots = _manifest(files.get(MANIFEST, b"{}"))
    modules = tuple(_module(name, body) for name, body in files.items() if name.endswith(".rego"))
    data = _data(files)
    _check_roots(roots, modules, data)
    RuleBook(data)
    checksum = digest(files)
    return Bundle(files, checksum, revision or checksum, roots, modules, data, signed_by)


def pack(bundle: Bundle) -> bytes:
    """Pack the bundle into a reproducible `.tar.gz`, with sorted files and fixed times, owners and modes."""
    tar = io.BytesIO()
    with tarfile.open(fileobj=tar, mode="w", format=tarfile.USTAR_FORMAT) as out:
        for name, body in sorted(bundle.files.items()):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(body), 0o644
            out.addfile(entry, io.BytesIO(body))
    return gzip.compress(tar.getvalue(), mtime=0)


def digest(files: Mapping[str, bytes]) -> str:
    """Return a `sha256:…` digest of the files' names and contents. Signatures are excluded, so signing does not change it."""
    hasher = hashlib.sha256()
    for name in sorted(files):
        if name != SIGNATURES:
            hasher.update(b"%d:%s" % (len(name), name.encode()) + hashlib.sha256(files[name]).digest())
    return f"sha256:{hasher.hexdigest()}"


# Reading


def _belongs(name: str) -> bool:
    file = name.rpartition("/")[2]
    if file == "patch.json":
        raise BundleRejected(
            f"{name} makes this a delta bundle, which is not supported", hint="use a complete bundle"
        )
    if file == MANIFEST and name != MANIFEST:
        raise BundleRejected(
            f"{name} is not at the root of the bundle",
            hint="load its folder as the bundle, or remove the file",
        )
    return name in (MANIFEST, SIGNATURES) or file.endswith(".rego") or _is_data(name)


def _is_data(name: str) -> bool:
    return name.rpartition("/")[2] in DATA_FILES


def _plain(name: str) -> str:
    """Normalise a file's path in the bundle. Raises `BundleRejected` for any path that could point outside it."""
    parts = name.removeprefix("./").lstrip("/").split("/")
    if len(name) > PATH_CHARS_MAX or len(parts) > DEPTH_MAX:
        raise BundleRejected(f"path too long or too deep in the bundle: {name[:80]!r}")
    if any(part in ("", ".", "..") or not _PART.match(part) for part in parts):
        raise BundleRejected(
            f"unsafe path in the bundle: {name[:80]!r}", hint="use letters, digits and . _ - + = @ in names"
        )
    return "/".join(parts)


def _read_folder(folder: Path) -> dict[str, bytes]:
    files: dict[str, bytes] = {}
    for number, path in enumerate(_walk(folder)):
        if number >= ENTRIES_MAX:
            raise BundleRejected(f"more than {ENTRIES_MAX} files and folders in {folder}")
        name = path.relative_to(folder).as_posix()
        if not _belongs(name):
            continue
        if not stat.S_ISREG(path.lstat().st_mode):
            raise BundleRejected(
                f"{name} is a link or not a plain file", hint="copy the file into the bundle"
            )
        with path.open("rb") as file:
            files[_plain(name)] = file.read(BUNDLE_BYTES_MAX + 1)
        _check_sizes(files)
    return files


def _walk(folder: Path) -> Iterator[Path]:
    """Yield the files below `folder`, sorted and depth first, without entering hidden or symlinked folders."""
    for path in sorted(folder.iterdir()):
        if path.is_dir() and not path.is_symlink():
            if not path.name.startswith("."):
                yield from _walk(path)
        else:
            yield path


def _read_archive(archive: bytes) -> dict[str, bytes]:
    if len(archive) > ARCHIVE_BYTES_MAX:
        raise BundleRejected(f"the archive is larger than {ARCHIVE_BYTES_MAX} bytes")
    files: dict[str, bytes] = {}
    try:
        with tarfile.open(fileobj=io.BytesIO(_inflate(archive)), mode="r:") as tar:
            for number, entry in enumerate(tar):
                if number >= ENTRIES_MAX:
                    raise BundleRejected(f"more than {ENTRIES_MAX} entries in the archive")
                if entry.isdir():
                    continue
                name = _plain(entry.name)
                if not entry.isreg():
                    raise BundleRejected(
                        f"{name} is a link or not a plain file",
                        hint="put the file itself in the archive, not a link to it",
                    )
                if name in RULES_FILES:
                    raise BundleRejected(
                        f"{name} has no effect in an archive",
                        hint="create the archive with `aip policy build`, which converts this file",
                    )
                if name in files:
                    raise BundleRejected(f"{name} is in the archive twice")
                body = tar.extractfile(entry) if _belongs(name) else None
                if body is not None:
                    files[name] = body.read()
    except (tarfile.TarError, UnicodeError) as error:
        raise BundleRejected(f"not a .tar.gz of a policy bundle: {error}") from error
    return files


def _inflate(archive: bytes) -> bytes:
    """Decompress the archive up to the size limit, since a small archive may expand to gigabytes."""
    inflater = zlib.decompressobj(wbits=31)
    # Allow for the tar headers in addition to the contents.
    bytes_max = BUNDLE_BYTES_MAX + ENTRIES_MAX * 1_024
    try:
        tar = inflater.decompress(archive, bytes_max)
    except zlib.error as error:
        raise BundleRejected(f"not a .tar.gz of a policy bundle: {error}") from error
    if not inflater.eof:
        raise BundleRejected(f"the archive is cut short or unpacks to more than {bytes_max} bytes")
    return tar


def _check_sizes(files: Mapping[str, bytes]) -> None:
    if len(files) > FILES_MAX:
        raise BundleRejected(f"more than {FILES_MAX} files in the bundle")
    if sum(map(len, files.values())) > BUNDLE_BYTES_MAX:
        raise BundleRejected(f"the bundle is larger than {BUNDLE_BYTES_MAX} bytes")
    for name, body in files.items():
        _plain(name)
        if name.endswith(".rego") and len(body) > MODULE_BYTES_MAX:
            raise BundleRejected(f"{name} is larger than {MODULE_BYTES_MAX} bytes")


# Contents


def _manifest(body: bytes) -> tuple[str, tuple[str, ...]]:
    """Parse and validate `.manifest`, and return its revision and roots."""
    stated = _object(MANIFEST, parse(MANIFEST, body))
    revision, roots = stated.get("revision", ""), stated.get("roots", [""])
    if not isinstance(revision, str) or len(revision) > 256:
        raise BundleRejected(f"{MANIFEST}: revision must be a text of at most 256 characters")
    if not isinstance(roots, list) or not all(isinstance(root, str) for root in roots):
        raise BundleRejected(f"{MANIFEST}: roots must be a list of paths, such as ['aip']")
    if stated.get("wasm"):
        raise BundleRejected(
            f"{MANIFEST}: rules in WebAssembly are not supported",
            hint="build it with `opa build --target rego`",
        )
    if stated.get("rego_version", 1) != 1 or stated.get("file_rego_versions"):
        raise BundleRejected(
            f"{MANIFEST}: only rego_version 1 is supported", hint="rewrite with `opa fmt --v0-v1`"
        )
    plain = tuple(sorted(root.strip("/") for root in roots))
    for root, after in itertools.pairwise(plain):
        if _under(after, (root,)):
            raise BundleRejected(f"{MANIFEST}: the roots {root!r} and {after!r} overlap")
    return revision, plain


def _module(name: str, body: bytes) -> Module:
    try:
        text = body.decode()
    except UnicodeDecodeError as error:
        raise BundleRejected(f"{name} is not UTF-8: {error}") from error
    return Module(name, text, package_of(text, name))


def _data(files: Mapping[str, bytes]) -> dict[str, Any]:
    data: dict[str, Any] = {}
    merged: list[str] = []
    for name, body in files.items():
        if not _is_data(name):
            continue
        value = parse(name, body)
        # Strip leading dots, as OPA's `getNormalizedPath` does.
        if folder := name.rpartition("/")[0].lstrip("/."):
            for part in reversed(folder.split("/")):
                value = {part: value}
        _merge(data, _object(name, value), name, merged)
        merged.append(name)
    return data


def _object(name: str, value: Any) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise BundleRejected(f"{name} must hold an object that maps names to values")
    return value


def _merge(into: dict[str, Any], value: Mapping[str, Any], name: str, merged: list[str]) -> None:
    for key, item in value.items():
        if key not in into:
            into[key] = item
        elif isinstance(into[key], dict) and isinstance(item, dict):
            _merge(into[key], item, name, merged)
        else:
            raise BundleRejected(
                f"conflicting data in {name}: {key!r} is in another data file already",
                hint=f"see {', '.join(merged[:5])}",
            )


def _check_roots(roots: tuple[str, ...], modules: tuple[Module, ...], data: Mapping[str, Any]) -> None:
    for module in modules:
        if not _under("/".join(module.package), roots):
            raise BundleRejected(
                f"{module.path}: package {'.'.join(module.package)} is outside the roots {list(roots)}"
            )
    for path in _data_paths(data, roots, ""):
        raise BundleRejected(f"data at {path!r} is outside the roots {list(roots)}")


def _data_paths(data: Any, roots: tuple[str, ...], path: str) -> Iterator[str]:
    """Yield the data paths that are outside all roots. It descends only into objects that may contain a root."""
    if _under(path, roots):
        return
    if isinstance(data, dict) and (path == "" or any(_under(root, (path,)) for root in roots)):
        for key, item in data.items():
            yield from _data_paths(item, roots, f"{path}/{key}".strip("/"))
    else:
        yield path


def _under(path: str, roots: tuple[str, ...]) -> bool:
    return any(root == "" or path == root or path.startswith(f"{root}/") for root in roots)
