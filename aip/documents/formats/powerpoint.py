"""PowerPoint since 2007: each slide under its number and title, with its notes and comments."""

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
    for number, one in enumerate(package.xml(main).iterfind("sldIdLst/sldId"), 1):
        omissions.place = f"slide {number}"
        if (part := package.target(main, one.get("r:id"))) in package:
            blocks += _slide(package, part, number, omissions, shared)
        else:
            omissions.count("slide", "missing from the file")
    return omissions.document(
        mime, blocks if any((one and not one.startswith("## ")) or ": " in one for one in blocks) else ()
    )


def _role(shape: Element) -> str | None:
    """The role of a placeholder. Other shapes have None."""
    found = shape.find("*/nvPr/ph")
    return None if found is None else found.get("type", "body")


def _slide(package: Package, part: str, number: int, omissions: Omissions, shared: set[str]) -> Iterator[str]:
    root, drawing = package.xml(part), Drawing(package, part, omissions)
    shapes = list(child(root, "cSld/spTree"))
    titles = [one for one in shapes if _role(one) in ("title", "ctrTitle")]
    title = " ".join(text for one in titles for text in drawing.blocks(one))
    mark = "" if is_on(root.get("show", "1")) else " [hidden slide]"
    yield paragraph(f"Slide {number}{f': {title}' if title else ''}{mark}", 2)
    for shape in [child(root, "cSld/bg"), *shapes]:
        if shape not in titles and _role(shape) != "sldNum":
            yield from drawing.blocks(shape)
    layout = package.first(part, "slideLayout")
    for template in filter(None, (layout, package.first(layout, "slideMaster"))):
        if (
            template not in shared
        ):  # Its fixed text, such as "Amounts in thousands", is given at its first slide.
            shared.add(template)
            fixed = (one for one in package.xml(template).iter("sp") if _role(one) is None)
            texts = (text for one in fixed for text in drawing.paragraphs(child(one, "txBody")))
            yield from (f"[on all slides of this layout: {text.strip()}]" for text in texts)
    for notes in package.related(part, "notesSlide"):
        bodies = (one for one in package.xml(notes).iter("sp") if _role(one) in ("body", None))
        if spoken := [text for one in bodies for text in Drawing(package, notes, omissions).blocks(one)]:
            yield from ["[speaker's notes]", *spoken]
    for comments in package.related(part, "comments"):
        for one in package.xml(comments):
            yield f"[comment: {' '.join([one.findtext('text', ''), *drawing.blocks(one)]).strip()}]"
