"""The append-only Merkle tree of the audit log, its files and its proofs (RFC 6962 section 2.1, RFC 9162 section 2.1).

    MTH({})      = SHA-256()
    MTH({d})     = SHA-256(0x00 || d)
    MTH(D[n])    = SHA-256(0x01 || MTH(D[0:k]) || MTH(D[k:n])),  k the largest power of two below n

Guarantees
  - `inclusion_proof` shows that a leaf is in a tree of a given size and root, with at most 63 hashes for any size.
  - `consistency_proof` shows that the larger tree begins with the smaller one: no leaf was changed, removed or moved.
  - `verify_inclusion` and `verify_consistency` need only the proof and the two roots. They raise `Unverified`, also for every
    malformed proof.

A proof does not identify the tree's owner; a signed checkpoint does (`signed_note.py`). Witnesses rule out a second,
conflicting tree (`witness.py`).

A `Tree` stores only every eighth level of the binary tree, as C2SP's tlog-tiles does. Stored level 0 holds the leaf hashes.
Each further level holds one root for every 256 hashes (a tile) of the level below. Levels are append-only, and tile N of a
level starts at byte 8192 * N. The other nodes are computed on demand, with at most 255 hash operations each. So a proof takes
about a millisecond with a million leaves. The tree needs hardly more disk space than its leaves.

A consistency proof from size 0 is an error. RFC 9162 calls such a proof trivially true, but then a caller who forgot the size
would always pass. The project transparency-dev/merkle refuses it too, and the tests use that project's vectors.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from pathlib import Path
from typing import Protocol

from ...base.system import sync_data
from ...base.system.private_file import cut_file
from ...errors import AIPError, Corrupt, UsageError

HASH_BYTES = 32
TILE_HEIGHT = 8
TILE_HASHES = 1 << TILE_HEIGHT
PROOF_HASHES_MAX = 63  # The limit from C2SP tlog-witness. No tree of up to 2^63 leaves needs a longer proof.
LEVEL_MAX = 62  # This allows 4.6e18 entries. A proof that names a higher level is malformed.
GAP_NODES_MAX = 2 * LEVEL_MAX
EMPTY_ROOT = hashlib.sha256().digest()

_NODE = repeat(b"\x01")


class Unverified(AIPError):
    """A proof or a signature of the audit log does not verify."""

    code = "audit.unverified"
    default_hint = "treat the data as changed, and compare it with a checkpoint that was kept elsewhere"


def leaf_hash(data: bytes) -> bytes:
    return hashlib.sha256(b"\x00" + data).digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    return hashlib.sha256(b"\x01" + left + right).digest()


def leaf_hashes(leaves: Iterable[bytes]) -> list[bytes]:
    """Return the `leaf_hash` of each leaf."""
    return [digest.digest() for digest in map(hashlib.sha256, map(b"\x00".__add__, leaves))]


def root_of(level: list[bytes]) -> bytes:
    """Compute the Merkle root of one or more leaf *hashes*. It works level by level, without recursion."""
    sha256 = hashlib.sha256
    while len(level) > 1:
        # Pairing left to right and carrying an odd last node up unchanged gives exactly the RFC's split at powers of two.
        odd = level[len(level) & ~1 :]
        nodes = iter(level)
        level = [
            sha256(pair).digest() for pair in map(b"".join, zip(_NODE, nodes, nodes, strict=False))
        ] + odd
    return level[0]


def merkle_root(leaves: Iterable[bytes]) -> bytes:
    """Compute the Merkle root of leaves given as *data*, not as hashes."""
    hashes = leaf_hashes(leaves)
    return root_of(hashes) if hashes else EMPTY_ROOT


class Levels(Protocol):
    """The storage of a Merkle tree: one append-only sequence of hashes per level."""

    def size(self, level: int) -> int:
        """Return the number of hashes on a level."""

    def read(self, level: int, first: int, count: int) -> bytes:
        """Return `count` hashes of a level, starting at index `first`, as one byte string."""

    def append(self, level: int, hashes: bytes) -> None: ...

    def cut(self, level: int, size: int) -> None:
        """Remove all but the first `size` hashes."""


class MemoryLevels:
    def __init__(self) -> None:
        self._levels: list[bytearray] = []

    def size(self, level: int) -> int:
        return len(self._levels[level]) // HASH_BYTES if level < len(self._levels) else 0

    def read(self, level: int, first: int, count: int) -> bytes:
        return bytes(self._levels[level][first * HASH_BYTES : (first + count) * HASH_BYTES])

    def append(self, level: int, hashes: bytes) -> None:
        while len(self._levels) <= level:
            self._levels.append(bytearray())
        self._levels[level] += hashes

    def cut(self, level: int, size: int) -> None:
        if level < len(self._levels):
            del self._levels[level][size * HASH_BYTES :]


class FileLevels:
    """Stores each tree level in a file: `0` holds the leaf hashes, `1` a hash for every 256 leaves, and so on.

    A torn hash at the end of a file does not count, and the next `cut` removes it.
    """

    def __init__(self, folder: Path, *, writable: bool = False) -> None:
        self._folder = folder
        self._flags = os.O_RDWR | os.O_CREAT | os.O_APPEND if writable else os.O_RDONLY
        self._open: dict[int, int] = {}
        if writable:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    def size(self, level: int) -> int:
        if level not in self._open and not (self._folder / str(level)).exists():
            return 0
        return os.fstat(self._file(level)).st_size // HASH_BYTES

    def read(self, level: int, first: int, count: int) -> bytes:
        try:
            return os.pread(self._file(level), count * HASH_BYTES, first * HASH_BYTES)
        except FileNotFoundError:
            raise Corrupt(
                f"the Merkle tree's file {self._folder / str(level)} is not there",
                hint="check the log with `aip audit verify`",
            ) from None

    def append(self, level: int, hashes: bytes) -> None:
        written = os.write(self._file(level), hashes)
        if written != len(hashes):
            raise OSError(f"wrote {written} of {len(hashes)} bytes of the tree's level {level}")

    def cut(self, level: int, size: int) -> None:
        file = self._file(level)
        if os.fstat(file).st_size > size * HASH_BYTES:
            cut_file(file, size * HASH_BYTES)

    def sync(self) -> None:
        for file in list(self._open.values()):
            sync_data(file)

    def close(self) -> None:
        while self._open:
            os.close(self._open.popitem()[1])

    def _file(self, level: int) -> int:
        file = self._open.get(level)
        if file is None:
            file = self._open[level] = os.open(self._folder / str(level), self._flags | os.O_CLOEXEC, 0o600)
        return file


class Tree:
    """An append-only Merkle tree built from leaf *hashes* (`leaf_hash`)."""

    def __init__(self, levels: Levels | None = None) -> None:
        self._levels = levels if levels is not None else MemoryLevels()
        self._size = self._levels.size(0)
        # This removes nothing, but `cut` also recomputes any upper-level hashes that a crashed writer failed to store.
        self.cut(self._size)

    @classmethod
    def view(cls, levels: Levels, size: int) -> Tree:
        """Return a read-only tree of the first `size` leaves. The writer may keep appending meanwhile."""
        tree = object.__new__(cls)
        tree._levels, tree._size = levels, min(size, levels.size(0))
        return tree

    @classmethod
    def of(cls, leaf_hashes: Iterable[bytes]) -> Tree:
        tree = cls()
        tree.append(leaf_hashes)
        return tree

    @property
    def size(self) -> int:
        return self._size

    def append(self, leaf_hashes: Iterable[bytes]) -> int:
        """Append leaf hashes and return the tree's new size."""
        joined = b"".join(leaf_hashes)
        if len(joined) % HASH_BYTES:
            raise UsageError(f"a leaf hash must have {HASH_BYTES} bytes")
        if joined:
            self._levels.append(0, joined)
            self._size += len(joined) // HASH_BYTES
            self._complete()
        return self._size

    def cut(self, size: int) -> None:
        """Truncate the tree to `size` leaves.

        Use this when a crash has left the tree with more leaves than the log has entries.

        `size` must not be less than the number of entries that the log still has.
        """
        level, count = 0, size
        while level == 0 or self._levels.size(level):
            self._levels.cut(level, count)
            level, count = level + 1, count // TILE_HASHES
        self._size = size
        self._complete()

    def leaves(self, first: int, count: int) -> list[bytes]:
        return split_hashes(self._levels.read(0, first, count))

    def root(self, size: int | None = None) -> bytes:
        """Return the root of the whole tree, or of its first `size` leaves."""
        end = self._size if size is None else size
        if not 0 <= end <= self._size:
            raise UsageError(f"a tree of {self._size} leaves has no prefix of size {end}")
        return self.range_root(0, end) if end else EMPTY_ROOT

    def range_root(self, first: int, end: int) -> bytes:
        """Return the Merkle root of the leaves [first, end), which is MTH(D[first:end]) in RFC 6962.

        `first` must be a multiple of the size of the largest subtree in the range.
        """
        parts = []
        while first < end:
            height = (end - first).bit_length() - 1
            parts.append(self._subtree(height, first >> height))
            first += 1 << height
        root = parts.pop()
        while parts:
            root = node_hash(parts.pop(), root)
        return root

    def _subtree(self, height: int, index: int) -> bytes:
        """Return the root of the `index`-th complete subtree of the given height."""
        level, rest = divmod(height, TILE_HEIGHT)
        read = self._levels.read(level, index << rest, 1 << rest)
        if len(read) != HASH_BYTES << rest:
            raise Corrupt(
                f"the tree's level {level} is too short for the tree's size",
                hint="check the log with `aip audit verify`",
            )
        return root_of(split_hashes(read))

    def _complete(self) -> None:
        """Add the hash of every complete tile to the level above."""
        level, below = 0, self._size
        while below >= TILE_HASHES:
            wanted = below // TILE_HASHES
            roots = []
            for tile in range(self._levels.size(level + 1), wanted):
                read = self._levels.read(level, tile * TILE_HASHES, TILE_HASHES)
                roots.append(root_of(split_hashes(read)))
            if roots:
                self._levels.append(level + 1, b"".join(roots))
            level, below = level + 1, wanted


def open_tree(folder: Path, size: int) -> Tree:
    """Open a read-only tree of the first `size` entries, from files that a writer may still append to."""
    return Tree.view(FileLevels(folder), size)


def cover(first: int, end: int) -> Iterator[tuple[int, int]]:
    """Split [first, end) into the fewest aligned ranges [first, first + 2**level), from left to right, as (first, level)."""
    while first < end:
        alignment = (first & -first).bit_length() - 1 if first else LEVEL_MAX
        level = min(alignment, (end - first).bit_length() - 1)
        yield first, level
        first += 1 << level


def gap_nodes(tree: Tree, first: int, end: int) -> list[bytes]:
    """Return the fewest subtree roots that can replace the leaves [first, end) in a `Frontier`."""
    return [tree.range_root(at, at + (1 << level)) for at, level in cover(first, end)]


class Frontier:
    """Computes a Merkle root from left to right in O(log n) memory.

    It keeps only the roots of complete subtrees, largest first.

    The caller need not have every leaf. Each missing range (a gap) is replaced by the fewest subtree roots that cover it
    (`gap_nodes`). For example:

        leaves of the tree       0 1 2 3 4 5 6 7 8
        leaves the caller has    2, 3, 6
        roots for the gaps       [0,2), [4,6), [7,8), [8,9)

    If the computed root equals the signed root, no given leaf was changed, added, moved or removed. Each gap then has exactly
    the stated number of leaves. Nothing is known about the content of those leaves.
    """

    def __init__(self) -> None:
        self.size = 0
        self._nodes: list[bytes] = []

    def append_leaf(self, data: bytes) -> None:
        """Append one leaf, given as the bytes of its entry."""
        self._append_node(0, leaf_hash(data))

    def append(self, leaf_hashes: Sequence[bytes]) -> None:
        first = self.size
        for at, level in cover(first, first + len(leaf_hashes)):
            self._append_node(level, root_of(list(leaf_hashes[at - first : at - first + (1 << level)])))

    def append_tiles(self, roots: Sequence[bytes]) -> None:
        """Append complete subtrees of 256 leaves (tiles), given by their roots. The tree's size must be a multiple of 256."""
        if self.size % TILE_HASHES:
            raise UsageError(
                f"tiles cannot be appended: a tree of {self.size} leaves does not end with a whole tile"
            )
        for root in roots:
            self._append_node(TILE_HEIGHT, root)

    def append_gap(self, end: int, nodes: Sequence[bytes]) -> None:
        """Skip the missing leaves up to index `end`, by appending the subtree roots `nodes` in their place.

        Raises `ValueError` if the number of roots is wrong.
        """
        for (_, level), digest in zip(list(cover(self.size, end)), nodes, strict=True):
            if len(digest) != HASH_BYTES:
                raise ValueError(f"a node is not {HASH_BYTES} bytes")
            self._append_node(level, digest)

    def root(self) -> bytes:
        if not self._nodes:
            return EMPTY_ROOT
        digest = self._nodes[-1]
        for left in reversed(self._nodes[:-1]):
            digest = node_hash(left, digest)
        return digest

    def _append_node(self, level: int, digest: bytes) -> None:
        """Append a full subtree of 2**level leaves with the root `digest`. The tree's size must be a multiple of 2**level."""
        carry = self.size >> level
        while carry & 1:
            digest = node_hash(self._nodes.pop(), digest)
            carry >>= 1
        self._nodes.append(digest)
        self.size += 1 << level


def inclusion_proof(leaves: Tree | Iterable[bytes], index: int, size: int | None = None) -> list[bytes]:
    """Return the sibling hashes from leaf `index` up to the root, which is PATH(index, D[size]) in RFC 6962.

    `leaves` is a tree, or the leaf hashes in order.
    """
    tree = leaves if isinstance(leaves, Tree) else Tree.of(leaves)
    end = tree.size if size is None else size
    if not 0 <= index < end <= tree.size:
        raise UsageError(f"there is no leaf {index} in the first {end} of {tree.size} leaves")
    first, siblings = 0, []
    while end - first > 1:
        middle = first + _split(end - first)
        if index < middle:
            siblings.append(tree.range_root(middle, end))
            end = middle
        else:
            siblings.append(tree.range_root(first, middle))
            first = middle
    return siblings[::-1]


def consistency_proof(
    leaves: Tree | Iterable[bytes], old_size: int, new_size: int | None = None
) -> list[bytes]:
    """Return a proof that the first `old_size` leaves are the same in both trees: PROOF(old_size, D[new_size]) in RFC 6962."""
    tree = leaves if isinstance(leaves, Tree) else Tree.of(leaves)
    end = tree.size if new_size is None else new_size
    if not 0 < old_size <= end <= tree.size:
        raise UsageError(
            f"sizes out of range: no proof from {old_size} to {end} in a tree of {tree.size} leaves"
        )
    first, is_old_tree, siblings = 0, True, []
    while old_size != end:
        middle = first + _split(end - first)
        if old_size <= middle:
            siblings.append(tree.range_root(middle, end))
            end = middle
        else:
            siblings.append(tree.range_root(first, middle))
            first, is_old_tree = middle, False
    # The loop ends at a subtree [first, end). If that subtree is the whole old tree, the verifier already has its root, so the
    # proof omits it.
    return ([] if is_old_tree else [tree.range_root(first, end)]) + siblings[::-1]


def verify_inclusion(leaf: bytes, index: int, size: int, proof: Sequence[bytes], root: bytes) -> None:
    """Verify an inclusion proof for the leaf hash `leaf`, or raise `Unverified` (RFC 9162 section 2.1.3.2)."""
    if not 0 <= index < size:
        raise Unverified(f"inclusion: no leaf {index} in a tree of {size} leaves")
    _check_hashes("inclusion", leaf, root, *proof)
    at, last, digest = index, size - 1, leaf
    for sibling in proof:
        if last == 0:
            raise Unverified("inclusion: the proof is longer than the tree is high")
        if at & 1 or at == last:
            digest = node_hash(sibling, digest)
            while not at & 1 and at:
                at, last = at >> 1, last >> 1
        else:
            digest = node_hash(digest, sibling)
        at, last = at >> 1, last >> 1
    if last:
        raise Unverified("inclusion: the proof is shorter than the tree is high")
    if digest != root:
        raise Unverified(f"inclusion: leaf {index} does not lead to the root of the tree of {size}")


def verify_consistency(
    old_size: int, new_size: int, old_root: bytes, new_root: bytes, proof: Sequence[bytes]
) -> None:
    """Verify a consistency proof, or raise `Unverified` (RFC 9162 section 2.1.4.2). An old size of 0 is an error."""
    if not 0 < old_size <= new_size:
        raise Unverified(
            f"consistency: a tree of {old_size} leaves cannot be a prefix of a tree of {new_size}"
        )
    if old_size == new_size:
        if proof:
            raise Unverified("consistency: trees of the same size need no proof, but one was given")
        if old_root != new_root:
            raise Unverified(
                f"consistency: two roots for one size, {old_size}, so the log has two histories: a split view"
            )
        return
    if not proof:
        raise Unverified("consistency: the proof is empty, although the trees differ in size")
    _check_hashes("consistency", old_root, new_root, *proof)
    steps = list(proof) if old_size & (old_size - 1) else [old_root, *proof]
    at, last = old_size - 1, new_size - 1
    while at & 1:
        at, last = at >> 1, last >> 1
    old = new = steps[0]
    for sibling in steps[1:]:
        if last == 0:
            raise Unverified("consistency: the proof is longer than the tree is high")
        if at & 1 or at == last:
            old, new = node_hash(sibling, old), node_hash(sibling, new)
            while not at & 1 and at:
                at, last = at >> 1, last >> 1
        else:
            new = node_hash(new, sibling)
        at, last = at >> 1, last >> 1
    if last:
        raise Unverified("consistency: the proof is shorter than the tree is high")
    if old != old_root or new != new_root:
        raise Unverified(
            f"consistency: the tree of {new_size} leaves does not begin with the tree of {old_size} leaves: its past was changed"
        )


def _check_hashes(what: str, *hashes: bytes) -> None:
    if len(hashes) > PROOF_HASHES_MAX + 2 or any(len(digest) != HASH_BYTES for digest in hashes):
        raise Unverified(
            f"{what}: malformed proof: expected at most {PROOF_HASHES_MAX} hashes of {HASH_BYTES} bytes"
        )


def _split(count: int) -> int:
    """Return the largest power of two below `count`."""
    return 1 << ((count - 1).bit_length() - 1)


def split_hashes(joined: bytes) -> list[bytes]:
    return [joined[at : at + HASH_BYTES] for at in range(0, len(joined), HASH_BYTES)]
