"""Which files the chat shows, decided by the console's own code in Node.js. `tests/ray` has the same in a browser."""

from __future__ import annotations

import io
import json
import shutil
import subprocess
from pathlib import Path

import pytest
from PIL import Image

from aip.gateway.console import FOLDER

PROGRAM = """
import {readFileSync} from 'node:fs'
Object.assign(globalThis, {HTMLElement: Object, customElements: {define() {}}})
const {pictureIn} = await import('./pictures.js')
const found = []
for (const bytes of JSON.parse(readFileSync(0))) {
  const byteByByte = new ReadableStream({pull: to => (bytes.length ? to.enqueue(Uint8Array.of(bytes.shift())) : to.close())})
  const picture = await pictureIn(byteByByte)
  found.push(picture && [picture.type, picture.size])
}
console.log(JSON.stringify(found))
"""


def picture(kind: str) -> bytes:
    Image.new("RGB", (3, 2)).save(data := io.BytesIO(), kind)
    return data.getvalue()


@pytest.mark.skipif(shutil.which("node") is None, reason="there is no Node.js on this machine")
def test_only_four_kinds_of_pictures_are_shown_and_each_with_its_own_type(tmp_path: Path) -> None:
    shown = {f"image/{kind}": picture(kind) for kind in ("png", "jpeg", "gif", "webp")}
    others = [
        b'<svg xmlns="http://www.w3.org/2000/svg"><script>alert(1)</script></svg>',
        b"<!doctype html>" + picture("png"),
        b"RIFF\0\0\0\0WAVEfmt ",
        picture("bmp"),
        b"GIF8",
        b"",
    ]
    for name in ("pictures.js", "api.js"):
        shutil.copy(FOLDER / name, tmp_path)
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "main.js").write_text(PROGRAM)
    files = json.dumps([list(data) for data in (*shown.values(), *others)])
    found = json.loads(subprocess.check_output(["node", tmp_path / "main.js"], input=files, text=True))
    assert found == [*([kind, len(data)] for kind, data in shown.items()), *[None] * len(others)]
