"""PDFs with text and lines at chosen places. `y` counts points from the top of the page."""

from __future__ import annotations

import re
from collections.abc import Sequence

HEIGHT = 842
FONTS = {"plain": "Helvetica", "bold": "Helvetica-Bold", "typewriter": "Courier"}
SCANNED = "q 595 0 0 842 0 0 cm /Picture Do Q\n"
_WIDTHS = (
    dict.fromkeys(" ,./t", 278)
    | dict.fromkeys("-()r", 333)
    | dict.fromkeys("il", 222)
    | dict.fromkeys("CDR", 722)
)


def width(text: str, size: float, font: str = "plain") -> float:
    """Exact for numbers, and near enough for words."""
    return sum(600 if font == "typewriter" else _WIDTHS.get(one, 556) for one in text) * size / 1000


def at(x: float, y: float, text: str, size: float = 10, font: str = "plain") -> str:
    escaped = re.sub(r"[()\\]", r"\\\g<0>", text)
    return f"BT /{font} {size} Tf {x:.2f} {HEIGHT - y:.2f} Td ({escaped}) Tj ET\n" if text else ""


def rule(x0: float, y0: float, x1: float, y1: float, is_filled: bool = False) -> str:
    if is_filled:
        return f"{x0} {HEIGHT - y1} {x1 - x0 or 0.5} {y1 - y0 or 0.5} re f\n"
    return f"{x0} {HEIGHT - y0} m {x1} {HEIGHT - y1} l S\n"


def box(x: float, y: float, entries: str) -> str:
    """An annotation."""
    return f"<</Type/Annot/F 4/Rect[{x} {HEIGHT - y - 4} {x + 100} {HEIGHT - y + 11}]{entries}>>"


def written(*pages: str, annotations: Sequence[str] = (), is_turned: bool = False) -> bytes:
    """The annotations are on the first page. A turned page is drawn sideways, and shown upright."""
    objects = ["", ""]

    def add(text: str) -> str:
        objects.append(text)
        return f"{len(objects)} 0 R"

    def stream(text: str, entries: str = "") -> str:
        return add(f"<<{entries}/Length {len(text)}>>\nstream\n{text}\nendstream")

    fonts = "".join(
        f"/{name} " + add(f"<</Type/Font/Subtype/Type1/BaseFont/{base}/Encoding/WinAnsiEncoding>>")
        for name, base in FONTS.items()
    )
    picture = stream(
        "00ff>",
        "/Subtype/Image/Width 1/Height 2/ColorSpace/DeviceGray/BitsPerComponent 8/Filter/ASCIIHexDecode",
    )
    added = [add(one) for one in annotations]
    shape, turn = ("[0 0 842 595]/Rotate 90", "0 1 -1 0 842 0 cm\n") if is_turned else ("[0 0 595 842]", "")
    kids = [
        add(
            f"<</Type/Page/Parent 2 0 R/MediaBox{shape}/Resources<</Font<<{fonts}>>/XObject<</Picture {picture}>>>>"
            f"/Contents {stream(turn + page)}/Annots[{'' if number else ' '.join(added)}]>>"
        )
        for number, page in enumerate(pages)
    ]
    fields = " ".join(name for name, one in zip(added, annotations, strict=True) if "/Widget" in one)
    objects[0] = f"<</Type/Catalog/Pages 2 0 R{f'/AcroForm<</Fields[{fields}]>>' if fields else ''}>>"
    objects[1] = f"<</Type/Pages/Count {len(kids)}/Kids[{' '.join(kids)}]>>"
    text, table = "%PDF-1.4\n", f"xref\n0 {len(objects) + 1}\n0000000000 65535 f \n"
    for number, one in enumerate(objects, 1):
        table += f"{len(text):010} 00000 n \n"
        text += f"{number} 0 obj\n{one}\nendobj\n"
    trailer = f"trailer\n<</Size {len(objects) + 1}/Root 1 0 R>>\nstartxref\n{len(text)}\n%%EOF\n"
    return (text + table + trailer).encode("cp1252")
