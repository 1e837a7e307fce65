"""The search index of one version of a `knowledge` folder. It is immutable, so a search sees all of an update or none of it.

Each file is parsed, split and embedded once. The result (`indexed_file.py`) is cached on disk under the digest of the file's
content, so it survives a killed process. The cache is stored beside the code bundles, and is encrypted if the data directory
is. Entries that have not been read for the retention period `code_days` are deleted.

In RAM, the files are distributed over `SHARDS` shards by name, and versions of the folder share each unchanged shard. So a
changed file costs only reading that file and rebuilding its shard from the cache.
"""

from __future__ import annotations

import hashlib
import logging
import os
import threading
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec

from ..documents import Reader, Unreadable, mime_of
from ..documents.folder import documents_in
from ..documents.passages import Passage
from ..errors import Corrupt
from ..storage.at_rest import read_file, write_file
from ..storage.settings import Home
from ..storage.settings.file import section
from .embedding import StaticModel, TransformerModel, embedding_model
from .indexed_file import FORM, IndexedFile, indexed
from .passage_search import PassageSearch, Shard
from .reranker import reranker
from .settings import NAME, MemorySettings

PASSAGES_MAX = 600_000  # This is about 150,000 pages.
# The size limit of the index. It keeps the index, the models and one file being read within 2 GiB of RAM.
INDEX_BYTES_MAX = 1_400 << 20
SHARDS = 64
# Increment the first when the output for plain text or HTML changes, and the second for any other parser.
PLAIN_FORM, TEXT_FORM = 4, 5
PASSING = ("time", "crash", "extra")  # Transient failure causes, which are not the file's fault.

Read = Callable[[], bytes]


@dataclass(frozen=True, slots=True, weakref_slot=True)
class _Group:
    """The files of one shard."""

    shard: Shard
    keys: Mapping[str, str]  # The cache key of each file, by name.
    unreadable: Mapping[str, str]  # Why each unreadable file failed, by name.


_groups: WeakValueDictionary[tuple[object, ...], _Group] = WeakValueDictionary()


class FolderIndex:
    """Indexes a folder of documents, and caches the parsed files in the folder `texts`.

    Before the first search, call `read_next` until it returns False.
    """

    def __init__(self, folder: Path, texts: Path | None = None, project: str = "") -> None:
        self._texts, self._project = texts, project
        self._lock = threading.Lock()
        self._steps, self._embedding = self._read(folder), self._embed()
        self._failure: Exception | None = None
        self._groups: list[_Group] = []
        self._passages = self._size_bytes = 0
        self.documents: Mapping[str, IndexedFile] = {}
        self.unreadable: dict[str, str] = {}  # Why each unreadable file failed, by name.
        self.files = self.done = self.parsed = 0
        self.may_improve = False  # True if a read failed for a reason that may be transient.

    def __len__(self) -> int:
        return self._passages

    def read_next(self) -> bool:
        """Add the next file to the index. Return False once all files have been added."""
        with self._lock:
            if self._failure:  # A partial index must not be mistaken for a complete one.
                raise self._failure
            try:
                return next(self._steps, False)
            except Exception as error:
                self._failure, self.may_improve = error, True
                raise

    def embed(self) -> bool:
        """Embed the next batch of passages, if the model is too slow to embed while reading. Return False when done.

        Until a passage has a vector, word search still finds it.
        """
        with self._lock:
            return next(self._embedding, False)

    def search(self, question: str, limit: int, file: str = "") -> list[Passage]:
        return self._search.search(question, limit, file)

    @property
    def passages(self) -> list[Passage]:
        return [file.passage(name, row) for name, file in self.documents.items() for row in range(len(file))]

    def _read(self, folder: Path) -> Iterator[bool]:
        files, home = documents_in(folder), Home.find()
        self.files, self._model = len(files), embedding_model(home)
        self._dimensions = self._model.dimensions if self._model else 0
        self._model_name = f"{section(home, NAME, MemorySettings).embedding} {self._dimensions}"
        self._model_name += self._model.variant if isinstance(self._model, TransformerModel) else ""
        spread: defaultdict[int, dict[str, Read]] = defaultdict(dict)
        for name, read in files.items():
            spread[zlib.crc32(name.encode()) % SHARDS][name] = read
        with closing(Reader()) as reader:
            for number in sorted(spread):
                yield from self._read_group(reader, spread[number])
        self._search = PassageSearch([group.shard for group in self._groups], self._model, reranker(home))
        self._search.search("first question", 1)  # This warm-up search loads the synonyms.
        self.documents = dict(sorted(self._search.files.items()))
        self.unreadable = dict(sorted(pair for group in self._groups for pair in group.unreadable.items()))

    def _read_group(self, reader: Reader, files: Mapping[str, Read]) -> Iterator[bool]:
        keys: dict[str, str] = {}
        for name, read in files.items():
            keys[name] = ""
            with suppress(Unreadable):
                keys[name] = self._key(name, read())
        group = _groups.get((self._texts, self._model_name, *keys.items()))
        if group is not None and self._take_room(len(group.shard), group.shard.size_bytes):
            for key in keys.values() if self._texts else ():
                with suppress(OSError):
                    os.utime(self._path(key))
            self._groups.append(group)
            self.done += len(files)
            yield True
            return
        records, unreadable, is_final = dict[str, IndexedFile](), dict[str, str](), True
        for name, read in files.items():
            try:
                keys[name], file = self._file(reader, name, keys[name], read)
                if not self._take_room(len(file), file.size_bytes + len(file) * self._dimensions):
                    raise Unreadable(
                        f"no room for {name}: limit {PASSAGES_MAX:,} passages and {INDEX_BYTES_MAX >> 20:,} MiB of index",
                        hint="split the folder",
                    )
                records[name] = file
            except Unreadable as error:
                unreadable[name], cause = f"{error.message}; {error.hint}", error.details.get("cause")
                self.may_improve |= cause in PASSING
                is_final &= cause not in (None, *PASSING)
            self.done += 1
            yield True
        self._groups.append(
            group := _Group(Shard(records, self._model_name, self._dimensions), keys, unreadable)
        )
        if is_final:
            _groups[self._texts, self._model_name, *keys.items()] = group

    def _take_room(self, passages: int, size_bytes: int) -> bool:
        if (
            fits := self._passages + passages <= PASSAGES_MAX
            and self._size_bytes + size_bytes <= INDEX_BYTES_MAX
        ):
            self._passages += passages
            self._size_bytes += size_bytes
        return fits

    def _file(self, reader: Reader, name: str, key: str, read: Read) -> tuple[str, IndexedFile]:
        """Return a file's cache key and record. The key differs from `key` if the file has changed since `key` was computed."""
        outcome = stored = self._load(key)
        if outcome is None:
            key = self._key(name, data := read())
            self.parsed += 1
            try:
                outcome = indexed(reader.read(data, name))
            except Unreadable as error:
                outcome = str(error.details["cause"])
        if (
            isinstance(self._model, StaticModel)
            and not isinstance(outcome, str)
            and outcome.model != self._model_name
        ):
            outcome = self._with_vectors(outcome, b"".join(outcome.embedded(self._model)))
        if outcome is not stored and not (isinstance(outcome, str) and outcome in PASSING):
            self._store(name, key, outcome)
        if isinstance(outcome, str):
            raise Unreadable.of(name, outcome)
        return key, outcome

    def _embed(self) -> Iterator[bool]:
        for group in self._groups:
            shard = group.shard
            for at, name in enumerate(shard.names):
                if self._model is None or shard.has_vector[shard.starts[at] : shard.starts[at + 1]].all():
                    continue
                vectors = []
                for batch in shard.files[at].embedded(self._model):
                    vectors.append(batch)
                    yield True
                shard.put_vectors(at, packed := b"".join(vectors))
                if isinstance(stored := self._load(group.keys[name]), IndexedFile):
                    self._store(name, group.keys[name], self._with_vectors(stored, packed))

    def _with_vectors(self, file: IndexedFile, vectors: bytes) -> IndexedFile:
        return msgspec.structs.replace(file, model=self._model_name, vectors=vectors)

    def _key(self, name: str, data: bytes) -> str:
        form = PLAIN_FORM if mime_of(data, name).startswith("text/") else TEXT_FORM
        digest = hashlib.sha256(f"{form}.{FORM} {self._project} {Path(name).suffix}\0".encode())
        digest.update(data)
        return digest.hexdigest()

    def _path(self, key: str) -> Path:
        assert self._texts is not None
        return self._texts / f"{key}.text"

    def _load(self, key: str) -> IndexedFile | str | None:
        """Return a cached record, or the cached cause of its file's failure. Returns None if it is missing or damaged."""
        with suppress(OSError, ValueError, Corrupt):
            if self._texts and key:
                data = read_file(self._path(key))
                if data[-4:] == _checksum(body := memoryview(data)[:-4]):
                    os.utime(self._path(key))
                    return msgspec.msgpack.decode(body, type=IndexedFile | str)

        return None

    def _store(self, name: str, key: str, outcome: IndexedFile | str) -> None:
        try:
            if self._texts:
                body = msgspec.msgpack.encode(outcome)
                write_file(self._path(key), body + _checksum(body), sync=False)
        except OSError as error:
            logging.getLogger("aip.memory").warning("%s will be parsed again: %s", name, error)


def _checksum(data: bytes | memoryview) -> bytes:
    """Return the CRC-32 of a cache entry. Decoding alone would not detect corruption in the entry's packed arrays.

    The checksum is stored at the end of the entry's file, because the file's first byte shows whether it is encrypted.
    """
    return zlib.crc32(data).to_bytes(4)
