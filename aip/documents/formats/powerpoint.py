"""Parses PowerPoint 2007 and later. Each slide appears under its number and title, with its notes and comments.

anydoc 0.2.5 reads 10³ as 103.
"""

from __future__ import annotations

from collections.abc import Iterator
from xml.etree.ElementTree import Element

from aip.documents.document import Document
from aip.documents.formats.drawing import Drawing
from aip.documents.formats.markup import Omissions, paragraph
from aip.documents.formats.package import Package, child, is_on


def parse(data: bytes, mime: str) -> Document:
    package, omissions, blocks = Package(data), Omissions(), list[str]()
    main = package.first("", "officeDocument", "ppt/presentation.xml")
    shared: set[str] = set()
    for number, slide in enumerate(package.xml(main).iterfind("sldIdLst/sldId"), 1):
        omissions.place = f"slide {number}"
        if (part := package.target(main, slide.get("r:id"))) in package:
            blocks += _slide(package, part, number, omissions, shared)
        else:
            omissions.count("slide", "missing from the file")
    return omissions.document(
        mime,
        blocks if any((block and not block.startswith("## ")) or ": " in block for block in blocks) else (),
    )


def _role(shape: Element) -> str | None:
    """Return a placeholder's type, or None if the shape is not a placeholder."""
    holder = shape.find("*/nvPr/ph")
    return None if holder is None else holder.get("type", "body")


def _slide(package: Package, part: str, number: int, omissions: Omissions, shared: set[str]) -> Iterator[str]:
    root, drawing = package.xml(part), Drawing(package, part, omissions)
    shapes = list(child(root, "cSld/spTree"))
    titles = [shape for shape in shapes if _role(shape) in ("title", "ctrTitle")]
    title = " ".join(text for shape in titles for text in drawing.blocks(shape))
    mark = "" if is_on(root.get("show", "1")) else " [hidden slide]"
    yield paragraph(f"Slide {number}{f': {title}' if title else ''}{mark}", 2)
    for shape in [child(root, "cSld/bg"), *shapes]:
        if shape not in titles and _role(shape) != "sldNum":
            yield from drawing.blocks(shape)
    layout = package.first(part, "slideLayout")
    for template in filter(None, (layout, package.first(layout, "slideMaster"))):
        if template not in shared:
            # Output a template's fixed text, such as "Amounts in thousands", only for the first slide that uses it.
            shared.add(template)
            fixed = (shape for shape in package.xml(template).iter("sp") if _role(shape) is None)
            texts = (text for shape in fixed for text in drawing.paragraphs(child(shape, "txBody")))
            yield from (f"[on all slides of this layout: {text.strip()}]" for text in texts)
    for notes in package.related(part, "notesSlide"):
        bodies = (shape for shape in package.xml(notes).iter("sp") if _role(shape) in ("body", None))
        if spoken := [text for body in bodies for text in Drawing(package, notes, omissions).blocks(body)]:
            yield from ["[speaker's notes]", *spoken]
    for comments in package.related(part, "comments"):
        for comment in package.xml(comments):
            yield f"[comment: {' '.join([comment.findtext('text', ''), *drawing.blocks(comment)]).strip()}]"
