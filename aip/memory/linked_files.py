"""Lists, searches and opens a conversation's files like `knowledge` does, but searches by words only.

The index is rebuilt for each call. That takes less time than the model's step, and leaves nothing to erase.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from ..documents import Document
from ..documents.document import SCAN, in_words
from ..documents.mime import PDF
from ..documents.passages import LIST, OPEN, Passage
from ..documents.view import LINKS_MAX, FilesCall, View
from ..errors import InvalidPayload, NotFound
from ..file import SCHEME
from .agent import QUERY_CHARS_MAX
from .indexed_file import indexed
from .passage_search import PassageSearch, Shard

# The maximum amount of text that one tool call reads, newest files first. Files beyond it are reported as not read.
CHARS_MAX = 16_000_000
HITS_MAX = 10
NOTE_CHARS_MAX = 300


async def answer(encoded: bytes, view_of: Callable[[str], Awaitable[bytes]]) -> Any:
    """Execute a call of a file-reading tool (list, search or open), and return its result.

    `encoded` is a `FilesCall` in MessagePack. `view_of` takes a link to a file, and returns that file's content as an encoded
    `View`.
    """
    try:
        call = msgspec.msgpack.decode(encoded, type=FilesCall)
    except msgspec.DecodeError as error:  # The call is untrusted input, since it may come from a sandbox.
        raise InvalidPayload(f"invalid call of a file-reading tool: {error}") from None
    if not 0 < len(call.links) <= (1 if call.tool == OPEN else LINKS_MAX):
        raise InvalidPayload(
            f"wrong number of files in a call: {len(call.links)}; the limit is {LINKS_MAX}, and {OPEN} takes one"
        )
    views, room = dict[str, View](), CHARS_MAX
    for name, link in reversed(call.links.items()):
        view = View(Document("", ()), problem=f"there is too much text before {name}; ask for it as `file`")
        try:
            view = msgspec.msgpack.decode(await view_of(link), type=View) if room > 0 else view
        except NotFound as error:
            view = View(Document("", ()), problem=error.message)
        views[name], room = view, room - view.size
    return await asyncio.to_thread(
        _list if call.tool == LIST else _open if call.tool == OPEN else _search, call, views
    )


def _gap(view: View) -> str:
    return view.problem or in_words(view.document.left_out, NOTE_CHARS_MAX)


def _list(call: FilesCall, views: Mapping[str, View]) -> list[dict[str, Any]]:
    rows = []
    for name in call.links:
        pages, parts = len(views[name].document.pages), len(indexed(views[name].document).parts)
        row = {"file": name, "pages": pages, "parts": parts * (parts > pages), "left_out": _gap(views[name])}
        rows.append({key: value for key, value in row.items() if value})
    return rows


def _open(call: FilesCall, views: Mapping[str, View]) -> dict[str, Any]:
    ((name, view),), page, part = views.items(), max(1, call.page or 1), max(1, call.part or 1)
    if view.problem:
        raise NotFound(view.problem)
    opened = indexed(view.document).page(name, page, part)
    is_lacking = (
        view.document.mime == PDF and part == 1 and any(item.page == page for item in view.document.left_out)
    )
    # The key "picture" makes `aip/models/input/reading_tools.py` show the page as an image.
    if page in view.scans or is_lacking:
        opened["picture"] = f"{call.links[name].rpartition(SCHEME)[2][:-1]}#page={page}"
    return opened


def _search(call: FilesCall, views: Mapping[str, View]) -> list[dict[str, Any]]:
    if not call.query.strip() or len(call.query) > QUERY_CHARS_MAX:
        raise InvalidPayload(f"query: give 1 to {QUERY_CHARS_MAX:,} characters")
    files = {name: indexed(view.document) for name, view in views.items() if view.text}
    passages = PassageSearch([Shard(files, "", 0)], None, None).search(
        call.query, min(max(1, call.limit or 5), HITS_MAX)
    )
    gaps = {name: _gap(view) for name, view in views.items()}
    hits = [msgspec.structs.replace(hit, left_out=gaps.pop(hit.file, "")) for hit in passages]
    # A file cannot be searched fully if it has no text or has scanned pages. It may still contain the answer, so add it to the
    # hits.
    unseen = (name for name, gap in gaps.items() if name not in files or SCAN in gap)
    hits += [Passage(file=name, text="", weak=True, left_out=gaps[name]) for name in unseen]
    return list(msgspec.to_builtins(hits))
