"""Extracts text from PDF, Word, Excel, PowerPoint, mail, HTML and plain text files. Begin with `reader.py`.

    document = read(data, "invoice.pdf")    # or raises `Unreadable`, which names the cause
    document.pages[0], document.left_out, document.text

A file's type is detected from its content. Plain text is decoded in the calling process. Every other type needs the `documents`
install extra, and is parsed (`formats`) in a subprocess with limits on time and memory and an empty environment. So a file that
hangs or crashes its parser affects no other file. The subprocess is not a sandbox. No file leaves the machine, and there is no
OCR.
"""

from aip.documents.document import Document, LeftOut
from aip.documents.mime import mime_of
from aip.documents.reader import FILE_BYTES_MAX, Reader, Unreadable, plain_text, read

__all__ = [
    "FILE_BYTES_MAX",
    "Document",
    "LeftOut",
    "Reader",
    "Unreadable",
    "mime_of",
    "plain_text",
    "read",
]
