"""PDF, by PDFium."""

from __future__ import annotations

import contextlib

import pypdfium2

from aip.documents.document import Document, Refusal


def parse(data: bytes, mime: str) -> Document:
    try:
        pdf = pypdfium2.PdfDocument(data)
    except pypdfium2.PdfiumError as error:
        locked = error.err_code in (pypdfium2.raw.FPDF_ERR_PASSWORD, pypdfium2.raw.FPDF_ERR_SECURITY)
        raise Refusal("encrypted" if locked else "damaged") from None
    pages = []
    with contextlib.closing(pdf):
        pdf.init_forms()
        for number in range(len(pdf)):
            if (
                pdf.formenv
            ):  # The values in a form are no text of the page until it is flattened and loaded again.
                with contextlib.closing(pdf[number]) as page:
                    pypdfium2.raw.FPDFPage_Flatten(page, pypdfium2.raw.FLAT_NORMALDISPLAY)
            with contextlib.closing(pdf[number]) as page:
                text = page.get_textpage().get_text_range()
            # U+FFFE stands for the hyphen of a word that continues on the next line.
            pages.append(text.replace("\r\n", "\n").replace("\ufffe", "").replace("\0", "").strip())
    return Document(mime, tuple(pages))
