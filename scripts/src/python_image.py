"""A small image with this machine's Python, its standard library, what those load, and a shell; see `scripts/python_image`."""

from __future__ import annotations

import platform
import re
import subprocess
import sys
import sysconfig
import tarfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO

from aip.compute.sandbox.image.podman import environment

NAME = "localhost/aip-python"
PREFIX = "usr/local"  # Python finds its library from where its program lies.
LEFT_OUT = re.compile(
    r"(^|/)(__pycache__|site-packages|test|tests|idlelib|tkinter|turtledemo|ensurepip|config-[^/]*)(/|$)"
)
# Beside the C library in every image; packages that are built for many systems load them.
USUAL = ("libpthread.so.0", "libdl.so.2", "librt.so.1", "libutil.so.1", "libgcc_s.so.1", "libstdc++.so.6")
FOLDERS = ("bin", "proc", "sys", "dev", "run", "tmp", "code", "aip", "etc")


def main() -> None:
    """Import the image, where it is not there yet, and print what a plan calls it."""
    tagged = f"{NAME}:{platform.python_version()}"
    if digest_of(tagged) is None:
        command = ["podman", "import", "--change", f"ENV PATH=/{PREFIX}/bin:/bin", "-", tagged]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=environment()
        ) as importing:
            assert importing.stdin is not None
            pack(importing.stdin)
            importing.stdin.close()
        if importing.returncode:
            sys.exit(importing.returncode)
    print(f"{NAME}@{digest_of(tagged)}")


def digest_of(tagged: str) -> str | None:
    asked = ["podman", "image", "inspect", "--format={{.Digest}}", tagged]
    done = subprocess.run(asked, env=environment(), capture_output=True, text=True, check=False)
    return None if done.returncode else done.stdout.strip()


def pack(to: IO[bytes]) -> None:
    """The file system of the image, as a tar file."""
    version = f"python{sys.version_info[0]}.{sys.version_info[1]}"
    program = Path(sys.executable).resolve()
    library = Path(sysconfig.get_path("stdlib"))
    modules = list((library / "lib-dynload").glob("*.so"))
    shell = Path("/bin/sh").resolve()
    with tarfile.open(fileobj=to, mode="w|") as archive:
        for folder in FOLDERS:
            made = tarfile.TarInfo(folder)
            made.type, made.mode = tarfile.DIRTYPE, 0o1777 if folder == "tmp" else 0o755
            archive.addfile(made)
        archive.add(library, f"{PREFIX}/lib/{version}", filter=_plain)
        archive.add(program, f"{PREFIX}/bin/python3", filter=_plain)
        archive.add(shell, "bin/sh", filter=_plain)
        loaded = set(_loaded((program, shell, *modules)))
        libraries = next(place.parent for place in loaded if place.name.startswith("libc.so"))
        loaded.update(place for name in USUAL if (place := libraries / name).exists())
        for place in sorted(loaded):
            archive.add(place.resolve(), str(place).lstrip("/"), filter=_plain)


def _plain(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    if LEFT_OUT.search(entry.name):
        return None
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    entry.mode |= 0o555 if entry.isdir() else 0o444
    return entry


def _loaded(programs: Iterable[Path]) -> Iterator[Path]:
    """Shared libraries, the loader among them, where programs look for them."""
    for program in programs:
        said = subprocess.run(["ldd", str(program)], capture_output=True, text=True, check=False).stdout
        yield from (Path(found) for found in re.findall(r"(?:=> |^\s*)(/\S+)", said, re.MULTILINE))


if __name__ == "__main__":
    main()
