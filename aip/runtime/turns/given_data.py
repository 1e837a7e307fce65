"""Keeps other people's data out of the record of a call, such as a framework's tool call.

A call may change the framework's context object. Data that was in the context before the call is called *given* data. It may
belong to other people, so the record stores only its digest. For example:

    before the call    ["Bob's ticket"]
    after it           ["Bob's ticket", "Ada's ticket"]
    its record         [DIGEST, "Ada's ticket"]

A replay looks up each digest in its own context. So it either gets exactly the recorded value or stops. A digest stands for one
*part* of the given data. A part is an item, key or attribute value at any depth, or a line or longer passage of a text. The
functions here work on values encoded by `object_forms.tree_of`.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Any

from ..transcripts.typed_values import TYPE
from .object_forms import is_recordable, tree_of

# These markers take the place of a class name in an encoded value. An older release therefore fails on an unknown class,
# instead of misreading the data.
PART, ITEMS, MAP, TEXT = "aip:given", "aip:given_items", "aip:given_map", "aip:given_text"
DIGEST_CHARS = 16
LINE_CHARS_MIN = 3  # A shorter line would match other texts by chance.
PASSAGE_CHARS_MIN = 24  # A shorter substring, such as a timestamp's date, would match other texts by chance.
_BLOCK_CHARS = PASSAGE_CHARS_MIN // 2  # At this size, every passage contains at least one whole block.
_SETS = ("builtins:set", "builtins:frozenset")
_TIMES = ("datetime:datetime", "datetime:time", "datetime:timedelta")


class GivenDataGone(Exception):
    """Raised when a record holds only the digest of some data, and a replay cannot find that data in the framework's context."""


class GivenData:
    """An index, by digest, of the data that a context held before a call."""

    def __init__(self, trees: Iterable[Any] = ()) -> None:
        self._parts: dict[str, Any] = {}
        self._texts: list[Any] = []
        # Maps each short slice of the earlier texts to (its text, its offset).
        self._blocks: dict[Any, tuple[Any, int]] = {}
        # Maps each line shorter than `PASSAGE_CHARS_MIN` to (the text that contains it, its offset there).
        self._lines: dict[Any, tuple[Any, int]] = {}
        # The lengths of the keys of `_lines`, by prefix.
        self._lengths: defaultdict[Any, set[int]] = defaultdict(set)
        for tree in trees:
            self._add(tree)

    def _add(self, tree: Any) -> None:
        if not tree or tree is True or (digest := digest_of_tree(tree)) in self._parts:
            return
        self._parts[digest] = tree
        if isinstance(tree, str | bytes):
            self._add_text(tree)
        elif _is_typed(tree):
            _with_content(tree, self._add)
        elif isinstance(tree, list | dict):
            for part in tree if isinstance(tree, list) else map(list, tree.items()):
                self._add(part)

    def _add_text(self, text: Any) -> None:
        self._texts.append(text)
        for offset in range(0, len(text) - _BLOCK_CHARS + 1, _BLOCK_CHARS):
            self._blocks.setdefault(text[offset : offset + _BLOCK_CHARS], (text, offset))
        offset = 0
        for whole_line in text.splitlines(keepends=True):
            if LINE_CHARS_MIN <= len(line := whole_line.strip()) < PASSAGE_CHARS_MIN:
                self._lines.setdefault(line, (text, offset + whole_line.index(line)))
                self._lengths[line[:LINE_CHARS_MIN]].add(len(line))
            offset += len(whole_line)

    def left_out(self, tree: Any) -> Any:
        """Return the tree with each pre-existing part replaced by its digest."""
        if not self._parts:
            return tree
        if (digest := digest_of_tree(tree)) in self._parts and is_same_tree(tree, self._parts[digest]):
            return {TYPE: PART, "value": digest}
        if isinstance(tree, str | bytes):
            pieces = list(self._pieces(tree))
            return {TYPE: TEXT, "value": pieces} if len(pieces) > 1 else tree
        if _is_typed(tree):
            return _with_content(tree, self.left_out)
        if isinstance(tree, dict):
            pairs = list(map(list, tree.items()))
            return tree if (items := self._items(pairs)) == pairs else {TYPE: MAP, "value": items}
        return self._items(tree) if isinstance(tree, list) else tree

    def _items(self, items: list[Any]) -> list[Any]:
        recorded: list[Any] = []
        for is_given, group in groupby(map(self.left_out, items), lambda item: _kind(item) == PART):
            run = list(group)
            recorded += [{TYPE: ITEMS, "value": "".join(item["value"] for item in run)}] if is_given else run
        return recorded

    def _pieces(self, text: Any) -> Iterator[Any]:
        """Yield the pieces of `text`, replacing each passage that the context held before the call with a reference.

        New strings alternate with references. A reference locates a passage in an earlier text of the context. It is the list
        [offset from that text's start, offset from its end, length, digest].
        """
        done = at = 0
        while at < len(text):
            if (match := self._passage_at(text, at, done)) is None:
                at += 1
                continue
            source, offset, start, at = match
            yield text[done:start]
            yield [offset, offset - len(source), at - start, digest_of_tree(text[start:at])]
            done = at
        yield text[done:]

    def _passage_at(self, text: Any, at: int, done: int) -> tuple[Any, int, int, int] | None:
        """Find a passage of an earlier text that occurs in `text` at index `at`, and does not start before `done`.

        Return (the earlier text, the passage's offset there, its start in `text`, its end in `text`).
        """
        if block := self._blocks.get(text[at : at + _BLOCK_CHARS]):
            source, shift, start, end = block[0], block[1] - at, at, at
            while start > max(done, -shift) and text[start - 1] == source[start - 1 + shift]:
                start -= 1
            while end < min(len(text), len(source) - shift) and text[end] == source[end + shift]:
                end += 1
            if end - start >= PASSAGE_CHARS_MIN:
                return source, start + shift, start, end
        for length in sorted(self._lengths.get(text[at : at + LINE_CHARS_MIN], ()), reverse=True):
            if at + length <= len(text) and (line := self._lines.get(text[at : at + length])):
                return *line, at, at + length
        return None

    def filled(self, tree: Any) -> Any:
        """Return `tree` with each digest replaced by the data that it stands for. This reverses `left_out`.

        Raises `GivenDataGone` if that data is missing from the context.
        """
        if isinstance(tree, list):
            return [
                part
                for item in tree
                for part in (self._found(item["value"]) if _kind(item) == ITEMS else [self.filled(item)])
            ]
        if (kind := _kind(tree)) == PART:
            return self._found(tree["value"])[0]
        if kind == MAP:
            return dict(self.filled(tree["value"]))
        if kind == TEXT:
            pieces = [self._passage(*piece) if isinstance(piece, list) else piece for piece in tree["value"]]
            return pieces[0][:0].join(pieces)
        return {key: self.filled(part) for key, part in tree.items()} if isinstance(tree, dict) else tree

    def _found(self, digests: str) -> list[Any]:
        try:
            return [
                self._parts[digests[at : at + DIGEST_CHARS]] for at in range(0, len(digests), DIGEST_CHARS)
            ]
        except KeyError:
            raise GivenDataGone from None

    def _passage(self, offset: int, offset_from_end: int, length: int, digest: str) -> Any:
        if digest in self._parts:
            return self._parts[digest]
        for text in self._texts:
            for start in (offset, len(text) + offset_from_end):
                if digest_of_tree(passage := text[start : start + length]) == digest:
                    return passage
        raise GivenDataGone


class RemovedKeys:
    """Finds, by digest, the dict keys that a recorded call removed.

    A key may contain another person's name, so the call's record holds just the digest of each removed key.
    """

    def __init__(self) -> None:
        self._by_owner: dict[int, dict[str, Any]] = {}

    @staticmethod
    def digest(key: Any) -> str:
        return digest_of_tree(tree_of([key]))

    def by_digest(self, owner: Any, keys: Iterable[Any]) -> dict[str, Any]:
        if id(owner) not in self._by_owner:
            self._by_owner[id(owner)] = {self.digest(key): key for key in list(keys) if is_recordable(key)}
        return self._by_owner[id(owner)]


def digest_of_tree(tree: Any) -> str:
    """Return a digest of a tree that is the same in every process. It is stored in records, so it must never change."""
    return hashlib.sha256(_canonical(tree, sorted).encode()).hexdigest()[:DIGEST_CHARS]


def is_same_tree(first: Any, second: Any) -> bool:
    """Return whether two trees are equal including their key order, which a digest ignores."""
    return _canonical(first, list) == _canonical(second, list)


def _canonical(tree: Any, order: Callable[[Iterable[str]], list[str]]) -> str:
    if _kind(tree) in _SETS:
        return f"{tree[TYPE]}({','.join(sorted(_canonical(item, order) for item in tree['value']))})"
    if isinstance(tree, dict):
        return "{" + ",".join(order(f"{key!a}:{_canonical(part, order)}" for key, part in tree.items())) + "}"
    return (
        f"[{','.join(_canonical(item, order) for item in tree)}]" if isinstance(tree, list) else ascii(tree)
    )


def _kind(tree: Any) -> Any:
    return tree.get(TYPE) if isinstance(tree, dict) else None


def _is_typed(tree: Any) -> bool:
    return _kind(tree) is not None


def _with_content(tree: dict[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    """Apply `convert` to the contents of an object that `tree_of` has encoded as `tree`.

    Attribute names, dates and decimals are left unchanged.
    """
    content = tree["value"]
    if isinstance(content, dict):
        tree = {**tree, "value": {name: convert(part) for name, part in content.items()}}
        if "more" in tree:  # This holds a pydantic model's private attributes.
            tree["more"] = [tree["more"][0], convert(tree["more"][1])]
    elif isinstance(content, list | bytes) and tree[TYPE] not in _TIMES:
        tree = {**tree, "value": convert(content)}
    return tree
