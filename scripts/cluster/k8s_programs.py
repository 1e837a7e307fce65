"""The programs of a Kubernetes cluster and of its image build, from conda-forge and Debian.

They are unpacked, not installed, into AIP_KUBERNETES_HOME (default ~/.cache/aip-kubernetes), once.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sysconfig
from collections.abc import Callable, Mapping
from pathlib import Path

from hosts import NotHere

CACHE = Path(os.environ.get("AIP_KUBERNETES_HOME") or "~/.cache/aip-kubernetes").expanduser().resolve()
CONDA, DEBIAN = CACHE / "conda", CACHE / "debian"
LIBRARIES = f"/usr/lib/{sysconfig.get_config_var('MULTIARCH')}"
VERSION = "1.34.3"
OF_CONDA = (*(f"kubernetes-{part}={VERSION}" for part in ("server", "node", "client")), "etcd", "coredns")
OF_DEBIAN = (
    "buildah",
    "busybox-static",
    "containerd",
    "containernetworking-plugins",
    "debootstrap",
    "iptables",
    "runc",
)

Say = Callable[[str], None]


class Failed(Exception):
    """A program ended with an error."""


def run(*words: str | Path, stdin: str = "", env: Mapping[str, str] | None = None) -> str:
    """The output of a command. Raises `Failed` with its last lines if it fails."""
    command = [str(word) for word in words]
    done = subprocess.run(command, input=stdin, env=env, capture_output=True, text=True, check=False)
    if done.returncode:
        said = "\n".join((done.stdout + done.stderr).strip().splitlines()[-30:])
        raise Failed(f"`{shlex.join(command)[-300:]}` ended with exit code {done.returncode}:\n{said}")
    return done.stdout


def environment() -> dict[str, str]:
    """The variables with which the unpacked programs find each other and their libraries."""
    return {
        "PATH": f"{CONDA}/bin:{DEBIAN}/usr/bin:{DEBIAN}/usr/sbin:/usr/sbin:/usr/bin:/sbin:/bin",
        "LD_LIBRARY_PATH": f"{DEBIAN}{LIBRARIES}",
        "XTABLES_LIBDIR": f"{DEBIAN}{LIBRARIES}/xtables",
        "DEBOOTSTRAP_DIR": str(DEBIAN / "usr" / "share" / "debootstrap"),
    }


def fetch(say: Say) -> None:
    """Download the packages that the cache lacks."""
    for folder, packages, unpack in ((CONDA, OF_CONDA, _from_conda), (DEBIAN, OF_DEBIAN, _from_debian)):
        stamp, names = folder / ".packages", " ".join(packages)
        if stamp.exists() and stamp.read_text() == names:
            continue
        say(f"downloading {names}")
        shutil.rmtree(folder, ignore_errors=True)
        try:
            unpack()
        except Failed as error:
            raise NotHere(f"the packages could not be downloaded: {error}") from None
        stamp.write_text(names)


def _from_conda() -> None:
    if shutil.which("micromamba") is None:
        raise NotHere("needs micromamba on the PATH, for conda-forge's Kubernetes")
    run("micromamba", "create", "-qy", "-p", CONDA, "--override-channels", "-c", "conda-forge", *OF_CONDA)


def _from_debian() -> None:
    """Unpack the packages, and those of their dependencies that this machine lacks."""
    downloads = DEBIAN / "apt"
    for part in ("lists", "archives"):
        (downloads / part / "partial").mkdir(parents=True)
    options = (f"Dir::State::lists={downloads}/lists", f"Dir::Cache={downloads}", "APT::Sandbox::User=root")
    apt = ("apt-get", "-qq", *(f"-o{option}" for option in options))
    run(*apt, "update")
    run(*apt, "install", "--download-only", "--reinstall", "--no-install-recommends", *OF_DEBIAN)
    for package in (downloads / "archives").glob("*.deb"):
        run("dpkg", "-x", package, DEBIAN)
    shutil.rmtree(downloads)
    for name in ("iptables", "iptables-save", "iptables-restore"):
        (DEBIAN / "usr" / "sbin" / name).symlink_to("xtables-nft-multi")
