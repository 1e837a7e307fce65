"""Builds configs/Dockerfile with buildah, and hands the image to the cluster, without a daemon or a registry.

The base is Debian made by debootstrap, with conda-forge's Python. Layers stay in the cache, and the cluster receives only those
that it lacks.
"""

from __future__ import annotations

import gzip
import json
import os
import shutil
import ssl
import tempfile
import time
from pathlib import Path
from typing import Any

from k8s_cluster import Cluster
from k8s_node import PAUSE
from k8s_programs import CACHE, DEBIAN, LIBRARIES, Say, environment, run

STORE = CACHE / "images"
BASE = "localhost/base:bookworm-3.14"
PYTHON = "/opt/python"  # Debian's own is too old.
BUILT = "localhost/aip:built"
POLICY = f"--signature-policy={DEBIAN}/etc/containers/policy.json"
ISOLATED = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--propagation=private")
# buildah keeps notes in /var/lib, and starts copies of itself without LD_LIBRARY_PATH.
COVER = f"""mount -t tmpfs lib /var/lib &&
mount -t overlay libraries -o lowerdir={LIBRARIES}:{DEBIAN}{LIBRARIES} {LIBRARIES} && exec buildah "$@"
"""


def buildah(*words: str | Path) -> str:
    store = (f"--root={STORE}/layers", f"--runroot={STORE}/run", "--storage-driver=overlay")
    variables = {**os.environ, **environment(), "BUILDAH_ISOLATION": "chroot"}
    return run(*ISOLATED, "sh", "-c", COVER, "sh", *store, *words, env=variables)


def build(name: str, context: Path, dockerfile: Path, *options: str) -> None:
    network = ("--network=host", f"--cni-config-dir={STORE}/cni")  # It would create /etc/cni.
    buildah("build", POLICY, "--pull-never", *network, "-t", name, "-f", dockerfile, *options, context)


def build_bases(say: Say) -> None:
    """Make the images that others get from a registry: Debian with Python, and the container that holds a pod's network."""
    present = buildah("images", "--format={{.Name}}:{{.Tag}}").split()
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        context, dockerfile = Path(folder), Path(folder) / "Dockerfile"
        if PAUSE not in present:
            shutil.copy(DEBIAN / "bin" / "busybox", context)
            command = ["/busybox", "sh", "-c", "trap exit TERM; /busybox sleep 1000d & wait"]
            dockerfile.write_text(f"FROM scratch\nCOPY busybox /\nENTRYPOINT {json.dumps(command)}\n")
            build(PAUSE, context, dockerfile)
        if BASE not in present:
            say("making a Debian for the image (once; some minutes)")
            options = ("--variant=minbase", "bookworm", context / "root")
            run(*ISOLATED, "debootstrap", *options, env={**os.environ, **environment()})
            shutil.rmtree(context / "root" / "var" / "cache" / "apt" / "archives")
            place = ("-p", f"{context}/root{PYTHON}", "--relocate-prefix", PYTHON, "--always-copy")
            run(
                "micromamba",
                "create",
                "-qy",
                *place,
                "--override-channels",
                "-c",
                "conda-forge",
                "python=3.14",
            )
            path = f"{PYTHON}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
            dockerfile.write_text(f"FROM scratch\nCOPY root /\nENV PATH={path} LANG=C.UTF-8\n")
            build(BASE, context, dockerfile)


def build_aip(checkout: Path, say: Say) -> None:
    """Build the checkout's Dockerfile as `BUILT`. During the build, pip trusts the authorities that this machine trusts."""
    build_bases(say)
    began_s = time.monotonic()
    (STORE / "pip.conf").write_text("[global]\ncert = /etc/pip.pem\ntimeout = 180\n")
    mounts = (f"{STORE}/pip.conf:/etc/pip.conf", f"{ssl.get_default_verify_paths().cafile}:/etc/pip.pem")
    options = ("--layers", f"--build-arg=BASE={BASE}", *(f"--volume={mount}:ro" for mount in mounts))
    build(BUILT, checkout, checkout / "configs" / "Dockerfile", *options)
    buildah("rmi", "--prune")  # The layers of earlier builds.
    say(f"configs/Dockerfile is built ({time.monotonic() - began_s:.0f} s)")


def derive(name: str) -> None:
    """Make a successor of `BUILT` with another version number, whose pods cannot join the older ones."""
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        dockerfile = Path(folder) / "Dockerfile"
        settings = "/opt/aip/lib/python*/site-packages/aip/storage/settings/__init__.py"
        step = f"""sed -i '/^VERSION = /s/"$/.post1"/' {settings} && grep -q post1 {settings}"""
        dockerfile.write_text(f"FROM {BUILT}\nRUN {step}\n")
        build(name, Path(folder), dockerfile)


def load(cluster: Cluster, image: str, name: str) -> None:
    """Import an image into the cluster's containerd, under the name that a manifest uses."""
    layout = STORE / image.partition(":")[0]
    entry, manifest = export(image, layout)
    present = cluster.run("ctr", "-n", "k8s.io", "content", "ls", "-q").split()
    named = entry | {"annotations": {"io.containerd.image.name": full(name)}}
    (layout / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [named]}))
    blobs = [entry, manifest["config"], *(one for one in manifest["layers"] if one["digest"] not in present)]
    files = ("oci-layout", "index.json", *(_blob(one["digest"]) for one in blobs))
    pipe = 'set -o pipefail; tar -c -b 128 -C "$@" | ctr -n k8s.io images import -'
    cluster.run("bash", "-c", pipe, "bash", str(layout), *files)


def export(image: str, layout: Path) -> tuple[Any, Any]:
    """Write an image into an OCI layout, and return its descriptor and its manifest.

    The layout keeps an uncompressed copy of each layer. Without one, buildah compresses the layer again each time.
    """
    layout.mkdir(parents=True, exist_ok=True)
    (layout / "index.json").unlink(missing_ok=True)
    buildah("push", POLICY, image, f"oci:{layout}")
    (entry,) = json.loads((layout / "index.json").read_text())["manifests"]
    manifest = json.loads((layout / _blob(entry["digest"])).read_text())
    plain = json.loads((layout / _blob(manifest["config"]["digest"])).read_text())["rootfs"]["diff_ids"]
    for layer, digest in zip(manifest["layers"], plain, strict=True):
        if not (layout / _blob(digest)).exists():
            with gzip.open(layout / _blob(layer["digest"])) as packed, (layout / "draft").open("wb") as draft:
                shutil.copyfileobj(packed, draft)
            (layout / "draft").replace(layout / _blob(digest))
    used = {*plain, *(one["digest"] for one in (entry, manifest["config"], *manifest["layers"]))}
    for path in set(layout.glob("blobs/*/*")) - {layout / _blob(digest) for digest in used}:
        path.unlink()
    return entry, manifest


def full(name: str) -> str:
    """The name with the registry that Kubernetes assumes."""
    first, slash, _ = name.partition("/")
    if not slash:
        return f"docker.io/library/{name}"
    return name if first == "localhost" or {".", ":"} & set(first) else f"docker.io/{name}"


def _blob(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"
