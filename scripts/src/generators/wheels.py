"""The last step of `scripts/generate/locks`: writes configs/locks/wheels.txt from a pylock.toml (PEP 751) on stdin.

A line has a pin and the tags of its wheels. A wheel counts only if the lock has its hash: an installation refuses any other.
The pylock.toml itself is not kept: it has the addresses of whichever index the person uses.
"""

from __future__ import annotations

import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

LOCKS = Path(__file__).resolve().parents[3] / "configs" / "locks"
HEAD = "# Written by scripts/generate/locks: the tags of each pin's wheels for CPython on Linux (x86-64, ARM) and macOS (ARM)."
WANTED = re.compile(
    r"(py|cp)[\w.]+-(none|abi3|cp\d+)-(any|manylinux.*(x86_64|aarch64)|macosx.*(arm64|universal2).*)"
)


def lines(listed: dict[str, Any], lock: str) -> Iterator[str]:
    hashes = set(re.findall(r"--hash=sha256:(\w+)", lock))
    for package in listed["packages"]:
        wheels = [one for one in package.get("wheels", ()) if one["hashes"]["sha256"] in hashes]
        tags = sorted(set(filter(WANTED.fullmatch, map(tag_of, wheels))))
        yield " ".join([f"{package['name']}=={package['version']}", *tags])


def tag_of(wheel: dict[str, Any]) -> str:
    name = wheel.get("name") or unquote(urlsplit(wheel.get("url") or wheel["path"]).path)
    return "-".join(name.removesuffix(".whl").split("-")[-3:])


def main() -> None:
    found = lines(tomllib.loads(sys.stdin.read()), (LOCKS / "dev.txt").read_text())
    (LOCKS / "wheels.txt").write_text("\n".join([HEAD, *found]) + "\n")


if __name__ == "__main__":
    main()
