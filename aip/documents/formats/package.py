"""Reads the zip archives of XML parts that Office and OpenDocument files consist of."""

from __future__ import annotations

import io
import posixpath
import zipfile
from collections.abc import Iterator
from functools import cache
from typing import IO, NamedTuple
from urllib.parse import unquote
from xml.etree.ElementTree import Element, iterparse

NOTHING = Element("")


class Relation(NamedTuple):
    kind: str
    target: str  # The path of a part in the archive, or an external address.


@cache
def _local(name: str) -> str:
    """Strip the namespace from a name, since it differs between format versions. Relationship attributes keep an `r:` prefix."""
    space, _, local = name.rpartition("}")
    return f"r:{local}" if space.endswith("/relationships") and local.islower() else local


def child(element: Element, path: str) -> Element:
    """Return the first element that matches `path`, or an empty element."""
    match = element.find(path)
    return NOTHING if match is None else match


def is_on(value: str | None) -> bool:
    return value in ("1", "true", "on")


def integer(value: str | None, default: int = 0) -> int:
    try:
        return int(value or "")
    except ValueError:
        return default


class Package:
    def __init__(self, data: bytes) -> None:
        self._archive = zipfile.ZipFile(io.BytesIO(data))
        self._names = {name.replace("\\", "/").lstrip("/").lower(): name for name in self._archive.namelist()}
        self._relations: dict[str, dict[str, Relation]] = {}

    def __contains__(self, part: str) -> bool:
        return part.lower() in self._names

    def open(self, part: str) -> IO[bytes]:
        return self._archive.open(self._names[part.lower()])

    def elements(self, part: str) -> Iterator[Element]:
        """Parse the XML file `part` of the archive, and yield each element at its end tag, without namespaces.

        Of the alternatives in an `AlternateContent` element, only the first is kept.
        """
        # This is safe: Expat limits entity expansion and loads no external entities.
        for _, element in iterparse(self.open(part)):  # noqa: S314
            element.tag = _local(element.tag)
            if element.keys() and "}" in "".join(element.keys()):
                element.attrib = {_local(name): value for name, value in list(element.items())[::-1]}
            if element.tag == "AlternateContent":
                element[:] = list(element[0]) if len(element) else []
            yield element

    def xml(self, part: str) -> Element:
        """Return the root element of a part, or an empty element if `part` is ""."""
        root = NOTHING
        for root in self.elements(part) if part else ():  # noqa: B007
            pass
        return root

    def relations(self, part: str) -> dict[str, Relation]:
        if part not in self._relations:
            folder, name = posixpath.split(part)
            listed, by_id = posixpath.join(folder, "_rels", f"{name}.rels"), {}
            for node in self.xml(listed) if listed in self else ():
                target = node.get("Target", "")
                if node.get("TargetMode") != "External":
                    target = posixpath.normpath(
                        posixpath.join("/", folder, target.replace("\\", "/"))
                    ).lstrip("/")
                    target = target if target in self else unquote(target)
                by_id[node.get("Id", "")] = Relation(node.get("Type", "").rpartition("/")[2], target)
            self._relations[part] = by_id
        return self._relations[part]

    def target(self, part: str, id: str | None) -> str:
        return self.relations(part).get(id or "", Relation("", "")).target

    def related(self, part: str, kind: str) -> list[str]:
        return [
            link.target for link in self.relations(part).values() if link.kind == kind and link.target in self
        ]

    def first(self, part: str, kind: str, usual: str = "") -> str:
        return next(iter(self.related(part, kind)), usual if usual in self else "")
