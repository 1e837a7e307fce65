"""Pictures as a model gets them: upright and scaled, or refused with the cause."""

import io
import sys
from pathlib import Path

import pytest
from PIL import ExifTags, Image

sys.path.append(str(Path(__file__).parents[1]))
from pdf_pages import SCANNED, written

from aip.documents.document import Refusal
from aip.documents.formats import picture
from aip.documents.view import view_of


def saved(image, kind, **options):
    image.save(data := io.BytesIO(), kind, **options)
    return data.getvalue()


def shown(data, page=0):
    view = view_of(data, "a", page)
    return Image.open(io.BytesIO(view.picture)), len(view.document.pages)


def test_a_phones_photo_is_turned_upright_and_scaled():
    image, exif = Image.new("RGB", (4032, 3024), "white"), Image.Exif()
    image.paste("black", (0, 0, 400, 400))
    exif[ExifTags.Base.Orientation] = 6
    seen, _ = shown(saved(image, "JPEG", exif=exif))
    assert (seen.size, seen.getpixel((1450, 50)), dict(seen.getexif())) == ((1500, 2000), (0, 0, 0), {})


def test_a_small_picture_stays_as_it_is():
    assert view_of(data := saved(Image.new("RGB", (40, 30)), "PNG"), "a").picture == data


def test_a_clear_background_becomes_white():
    assert shown(saved(Image.new("RGBA", (2100, 900)), "PNG"))[0].getpixel((0, 0)) == (255, 255, 255)


def test_a_tall_screenshot_a_fax_and_a_scan_have_pages():
    tall, count = shown(saved(Image.new("L", (900, 5000)), "PNG"), 3)
    assert (tall.size, count) == ((900, 1200), 3)
    first, second = Image.new("1", (100, 100), 1), Image.new("1", (100, 100), 0)
    fax, count = shown(saved(first, "TIFF", save_all=True, append_images=[second]), 2)
    assert (fax.format, fax.getpixel((0, 0)), count) == ("PNG", 0, 2)
    scan, count = shown(written(SCANNED, SCANNED))
    assert (scan.format, max(scan.size) in (1999, 2000), count) == ("JPEG", True, 2)


def test_a_picture_that_cannot_be_shown_is_refused_with_its_cause(monkeypatch):
    assert "it is damaged" in view_of(b"II*\0\x08\0\0\0\xff\xff", "a.tif").problem
    monkeypatch.setitem(sys.modules, "pillow_heif", None)
    with pytest.raises(Refusal, match="heic"):
        picture.parse(b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", "image/heic;page=1")
    monkeypatch.setattr(picture, "PIXELS_MAX", 100)
    with pytest.raises(Refusal, match="pixels"):
        picture.parse(saved(Image.new("L", (11, 10)), "PNG"), "image/png;page=1")
