"""`scripts/cluster/kubernetes`: configs/Dockerfile and configs/kubernetes on a real Kubernetes of one node.

Exit code 0 means that all promises held; 1 that one did not; 3 that this machine cannot do it, with the reason.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import k8s_cluster
import k8s_image
import k8s_programs
import psutil
import yaml
from hosts import NotHere
from k8s_cluster import Cluster
from k8s_faults import FAULTS, RESTORE
from k8s_node import PAUSE
from k8s_programs import Failed

ROOT = Path(__file__).resolve().parents[2]
CHECKS = ROOT / "scripts" / "cluster" / "k8s_faults.py"
CANNOT = 3
NEXT_IMAGE = "localhost/aip:next"
CHECKOUT = click.option(
    "--checkout",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    default=ROOT,
    help="Take source and configs from another checkout.",
)


def say(line: str) -> None:
    click.echo(line, err=True)


@contextlib.contextmanager
def new_cluster() -> Iterator[Cluster]:
    k8s_image.build_bases(say)
    with k8s_cluster.started(say) as cluster:
        k8s_image.load(cluster, PAUSE, PAUSE)
        yield cluster


def running_cluster() -> Cluster:
    cluster = k8s_cluster.running()
    if cluster is None:
        raise Failed("no cluster runs: start one with `scripts/cluster/kubernetes up`")
    return cluster


def image_name(manifests: Path) -> str:
    """The image that the manifests name."""
    documents = (one for path in manifests.glob("*.yaml") for one in yaml.safe_load_all(path.read_text()))
    (workload,) = (one for one in documents if one["kind"] == "StatefulSet")
    return str(workload["spec"]["template"]["spec"]["containers"][0]["image"])


@click.group(invoke_without_command=True)
@click.option(
    "--only", type=click.Choice([*FAULTS, RESTORE]), multiple=True, help="This fault instead of all."
)
@click.option("--json", "machine", is_flag=True, help="One JSON object on stdout; the report goes to stderr.")
@CHECKOUT
@click.pass_context
def main(context: click.Context, only: tuple[str, ...], machine: bool, checkout: Path) -> None:
    """Build the image, start Kubernetes, apply configs/kubernetes, then delete pods and roll out a new image under load.

    The cluster is removed at the end. If `up` runs one already, the checks replace the platform there and leave it running.
    Downloads and image layers stay in AIP_KUBERNETES_HOME (default ~/.cache/aip-kubernetes).
    """
    why = k8s_cluster.missing()
    if why:
        raise NotHere(why)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    k8s_programs.fetch(say)
    if context.invoked_subcommand:
        return
    manifests = checkout / "configs" / "kubernetes"
    name = image_name(manifests)
    k8s_image.build_aip(checkout, say)
    k8s_image.derive(NEXT_IMAGE)
    with contextlib.ExitStack() as stack:
        cluster = k8s_cluster.running() or stack.enter_context(new_cluster())
        k8s_image.load(cluster, k8s_image.BUILT, name)
        k8s_image.load(cluster, NEXT_IMAGE, NEXT_IMAGE)
        checks = (sys.executable, str(CHECKS), str(manifests), NEXT_IMAGE, *only)
        done = subprocess.run(cluster.command(*checks, *(["--json"] if machine else [])), check=False)
    sys.exit(done.returncode)


@main.command()
def up() -> None:
    """Run an empty cluster until Ctrl-C."""
    with new_cluster() as cluster:
        psutil.Process(cluster.pid).wait()
    raise Failed("the cluster has ended")


@main.command()
@click.argument("name")
@CHECKOUT
def image(name: str, checkout: Path) -> None:
    """Build configs/Dockerfile, and import it into the running cluster as NAME."""
    cluster = running_cluster()
    k8s_image.build_aip(checkout, say)
    k8s_image.load(cluster, k8s_image.BUILT, name)


@main.command(context_settings={"allow_interspersed_args": False})
@click.argument("command", nargs=-1, required=True)
def run(command: tuple[str, ...]) -> None:
    """Run a command, such as kubectl or curl, on the running cluster's node."""
    words = running_cluster().command(*command)
    os.execvp(words[0], words)


if __name__ == "__main__":
    try:
        main(prog_name="scripts/cluster/kubernetes")
    except (NotHere, Failed) as error:
        say(f"kubernetes: {error}")
        sys.exit(CANNOT if isinstance(error, NotHere) else 1)
