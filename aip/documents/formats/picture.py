"""Converts a picture or a PDF page to a form that models accept: upright, scaled, and encoded as JPEG or PNG.

The limits are the lowest among the vendors. Anthropic accepts 2,000 pixels per side in a request with more than 20 pictures,
and Bedrock accepts 3.75 MB per picture.
"""

from __future__ import annotations

import base64
import io
from contextlib import closing, suppress
from importlib import import_module
from typing import Any

from PIL import ExifTags, Image, ImageOps

from aip.documents.document import Document, Refusal
from aip.documents.mime import HEIC, PDF, TAKEN_PICTURES

SIDE_PIXELS_MAX = 2_000
PICTURE_BYTES_MAX = 3_750_000
LOSSLESS_BYTES_MAX = 750_000  # Larger PNGs become JPEGs, so that a message's 20 pictures fit in one request.
PIXELS_MAX = 256_000_000  # Phone cameras produce up to 200 million pixels.
TALL = 3  # A picture with a greater height-to-width ratio, such as a full-page screenshot, is cut into pages.
_FORMATS = ("JPEG", "PNG", "GIF", "WEBP", "AVIF", "TIFF", "BMP")

Image.MAX_IMAGE_PIXELS = None  # Disable Pillow's limit; `PIXELS_MAX` is checked instead.


def parse(data: bytes, mime: str) -> Document:
    """Render one page as an image. `mime` is the media type followed by `;page=N`, which selects the page.

    Page N of the returned document holds the image in base64, and all other pages are empty.
    """
    mime, _, number = mime.partition(";page=")
    picture, count = _of_pdf(data, int(number)) if mime == PDF else _of_picture(data, mime, int(number))
    encoded = base64.b64encode(picture).decode()
    return Document(mime, tuple(encoded if page == int(number) else "" for page in range(1, count + 1)))


def _of_pdf(data: bytes, number: int) -> tuple[bytes, int]:
    from aip.documents.formats.pdf import opened

    with closing(opened(data)) as pdf, closing(pdf[number - 1]) as page:
        image = page.render(scale=(SIDE_PIXELS_MAX - 1) / max(page.get_size())).to_pil()
        return _encoded(image, is_photo=True), len(pdf)


def _of_picture(data: bytes, mime: str, number: int) -> tuple[bytes, int]:
    image: Any = Image.open(io.BytesIO(data), formats=[_heif()] if mime == HEIC else _FORMATS)
    count = image.n_frames if image.format == "TIFF" else 1  # A TIFF, such as a fax, may have several pages.
    if count > 1:
        image.seek(number - 1)
    if image.width * image.height > PIXELS_MAX:
        raise Refusal("pixels")
    is_photo, longest = mime in ("image/jpeg", HEIC), max(image.size)
    is_upright = image.getexif().get(ExifTags.Base.Orientation, 1) == 1
    is_plain = is_upright and image.mode != "CMYK" and not getattr(image, "is_animated", False)
    if mime in TAKEN_PICTURES and is_plain and longest <= SIDE_PIXELS_MAX and len(data) <= PICTURE_BYTES_MAX:
        return data, 1
    if longest <= TALL * min(image.size):  # `draft` makes a JPEG decode at a fraction of its size.
        image.draft("RGB", tuple(max(1, side * SIDE_PIXELS_MAX // longest) for side in image.size))
    ImageOps.exif_transpose(image, in_place=True)
    if count == 1 and image.height > max(TALL * image.width, SIDE_PIXELS_MAX):
        height = max(SIDE_PIXELS_MAX, image.width * 3 // 2)
        step = height * 19 // 20  # Pages overlap, so each text line is complete on at least one.
        count, top = 1 - (height - image.height) // step, (number - 1) * step
        image = image.crop((0, top, image.width, min(top + height, image.height)))
    return _encoded(image, is_photo), count


def _heif() -> str:
    """Load the HEIC decoder, an optional package because it contains GPL code. Returns Pillow's name for the format."""
    with suppress(ModuleNotFoundError):
        import_module("pillow_heif").register_heif_opener()
        return "HEIF"
    raise Refusal("heic")


def _encoded(image: Any, is_photo: bool) -> bytes:
    if image.mode.startswith("I;16"):
        image = image.convert("I").point(lambda value: value / 256)
    is_clear = image.has_transparency_data
    mode = "RGBA" if is_clear else "L" if image.mode in ("1", "L", "I", "F") else "RGB"
    image = image if image.mode == mode else image.convert(mode)
    image.thumbnail((SIDE_PIXELS_MAX, SIDE_PIXELS_MAX), Image.Resampling.LANCZOS)
    if is_clear:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("RGB")
    image.info = {}
    if not is_photo:
        image.save(lossless := io.BytesIO(), "PNG", compress_level=3)
        if lossless.tell() <= LOSSLESS_BYTES_MAX:
            return lossless.getvalue()
    image.save(lossy := io.BytesIO(), "JPEG", quality=85)
    return lossy.getvalue()
