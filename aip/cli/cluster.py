"""`aip cluster`: writes the files for `ray up` and KubeRay from a short `cluster.yaml`, checks them, and launches clusters."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..base.formats.text_file import NotText, decoded
from ..base.system.private_file import write_private
from ..errors import AIPError, NotFound, UsageError
from .framework.arguments import option_set
from .framework.command import CommandGroup
from .framework.output import show_value
from .framework.session import Session

if TYPE_CHECKING:
    from ..operations.cluster import ClusterSpec

FILE = click.Path(path_type=Path, dir_okay=False)


class LaunchFailed(AIPError):
    """`ray up` failed. Its output is printed above this error."""

    code = "cluster.not_launched"
    retryable = True


class ManifestInvalid(AIPError):
    """`ray up` or KubeRay would refuse or misread this cluster file."""

    code = "cluster.invalid"


@click.group(
    "cluster",
    cls=CommandGroup,
    examples="""
    aip cluster render --provider aws --region eu-central-1 --image registry.example.com/aip:0.1.0
    aip cluster launch cluster.yaml
    """,
)
def cluster() -> None:
    """Write, check and launch clusters, with `ray up` or Kubernetes: render, check, launch, pod.

    `ray up` starts machines on AWS or Google Cloud, or uses your own hosts.
    """


# Maps an option to its section and key in cluster.yaml. All other options are top-level keys.
_NESTED = {
    "head_type": ("head", "type"),
    "worker_type": ("workers", "type"),
    "min_workers": ("workers", "min"),
    "max_workers": ("workers", "max"),
    "slots": ("workers", "slots"),
    "edge_workers": ("edge", "max"),
}


# The argument `cluster.yaml`, and the options that override values in that file.
_spec_options = option_set(
    click.argument("file", required=False, type=FILE),
    click.option(
        "--provider",
        type=click.Choice(["aws", "gcp", "local", "kuberay"]),
        help="The provider of the machines.",
    ),
    click.option("--name", help="The cluster's name."),
    click.option("--region", help="aws, gcp: the region."),
    click.option("--zone", help="aws, gcp: the zone in the region."),
    click.option("--project", help="gcp: the project's id."),
    click.option("--head-type", help="The head's machine type."),
    click.option("--worker-type", help="The workers' machine type."),
    click.option("--min-workers", type=click.IntRange(0), help="The minimum number of workers."),
    click.option("--max-workers", type=click.IntRange(0), help="The maximum number of workers."),
    click.option("--slots", type=click.IntRange(1), help="The number of agents that a worker takes."),
    click.option(
        "--edge-workers", type=click.IntRange(0), help="The maximum number of workers of the kind `edge`."
    ),
    click.option("--image", help="A container image with AIP."),
    click.option("--environment", help="Instead of an image: the Python environment on each node."),
    click.option("--redis", metavar="HOST:PORT", help="A Redis that keeps Ray's state if the head fails."),
    click.option("--replicas", type=int, help="kuberay: 3 or 5 pods keep the journals."),
    click.option("--tls/--no-tls", default=None, help="Encrypt Ray's own traffic (default: yes)."),
)


def _spec(session: Session, file: Path | None, options: dict[str, Any]) -> ClusterSpec:
    from ..operations.cluster import read, warnings_of

    changes: dict[str, Any] = {}
    for name, value in options.items():
        if value is None:
            continue
        if name in _NESTED:
            section, key = _NESTED[name]
            changes.setdefault(section, {})[key] = value
        else:
            changes[name] = value
    if file is None and "provider" not in changes:
        raise UsageError("no cluster specification was given", hint="name a cluster.yaml, or add --provider")
    spec = read(_text(file) if file else "", str(file or "the options"), changes)
    for warning in warnings_of(spec):
        session.say(f"warning: {warning}")
    return spec


def _text(file: Path) -> str:
    try:
        return decoded(file.read_bytes())
    except NotText as error:
        raise UsageError(f"{file}:{error.line}: {error.message}", hint=error.hint) from None
    except OSError as error:
        raise NotFound(f"cannot read {file}: {error.strerror}") from None


@cluster.command(
    "render",
    examples="""
    aip cluster render cluster.yaml --to ray-up.yaml
    aip cluster render --provider kuberay --image registry.example.com/aip:0.1.0 --kind job
    """,
)
@_spec_options
@click.option(
    "--kind",
    type=click.Choice(["cluster", "service", "job", "secret"]),
    default="cluster",
    show_default=True,
    help="kuberay: the kind of manifest.",
)
@click.option("--to", type=FILE, help="Write it to this file (default: stdout).")
def render(session: Session, file: Path | None, kind: str, to: Path | None, **options: Any) -> None:
    """Write the file that `ray up` or KubeRay reads."""
    from ..operations.cluster import Provider, render as rendered

    spec = _spec(session, file, options)
    if kind != "cluster" and spec.provider is not Provider.KUBERAY:
        session.say(f"warning: `--kind` has no effect with provider {spec.provider}: it is for kuberay")
    text = rendered(spec, kind).text()
    if to is None:
        show_value(session, {"manifest": text}, lambda: session.write(text.rstrip("\n")))
        return
    to.write_text(text, encoding="utf-8")
    show_value(session, {"file": str(to)}, lambda: session.say(f"wrote {to}"))


@cluster.command(
    "check",
    examples="""
    aip cluster check ray-up.yaml
    aip cluster check raycluster.yaml --crd crd.yaml
    """,
)
@click.argument("file", type=FILE)
@click.option(
    "--crd",
    "definitions",
    multiple=True,
    type=FILE,
    help="For Kubernetes: a definition from your cluster (kubectl get crd … -o yaml); repeatable.",
)
def check(session: Session, file: Path, definitions: tuple[Path, ...]) -> None:
    """Check a cluster file against the schema of the tool that launches it: `ray up` or KubeRay.

    For `ray up`, the schema comes from the installed Ray. For KubeRay, the check uses your cluster's custom resource
    definitions and the rules of the KubeRay operator. TLS between nodes needs a feature gate that is off by default, so also
    pass the operator's Deployment with --crd.
    """
    _check(_text(file), str(file), [_text(crd) for crd in definitions])
    show_value(
        session, {"file": str(file), "problems": []}, lambda: session.say(f"{file} is valid for its launcher")
    )


def _check(text: str, name: str, definitions: list[str]) -> None:
    from ..operations.cluster import problems_of

    problems = problems_of(text, definitions)
    if problems:
        raise ManifestInvalid(
            f"the cluster file {name} is invalid for its launcher (`ray up` or KubeRay)", problems=problems
        )


@cluster.command(
    "launch",
    examples="""
    aip cluster launch cluster.yaml
    aip cluster launch cluster.yaml --max-workers 40 --yes
    """,
)
@_spec_options
@click.option("--yes", is_flag=True, help="Start machines without confirmation.")
def launch(session: Session, file: Path | None, yes: bool, **options: Any) -> None:
    """Create the cluster's secrets, render and check the file, and run `ray up`.

    On a running cluster this changes the size. If `max` is lower than the current number of workers, Ray terminates nodes
    immediately, even busy nodes.
    """
    from ..operations.cluster import Provider, render as rendered

    spec = _spec(session, file, options)
    if spec.provider is Provider.KUBERAY:
        raise UsageError(
            "this command cannot launch a KubeRay cluster",
            hint="launch it with kubectl: aip cluster render … | kubectl apply -f -",
        )
    folder = Path(spec.secrets).expanduser()
    make_secrets(session, folder, spec)
    manifest = folder.with_suffix(".yaml")
    text = rendered(spec).text()
    _check(text, str(manifest), [])
    manifest.write_text(text, encoding="utf-8")
    session.say(f"ray up {manifest}")
    code = ray_up(manifest, folder, yes=yes)
    if code:
        raise LaunchFailed(f"`ray up {manifest}` ended with exit code {code}")
    token = f"RAY_AUTH_TOKEN_PATH={folder / 'token'}"

    def show() -> None:
        session.say(f"next  {token} aip submit plan.yaml --address http://HEAD:8265")
        session.say(f"      ray dashboard {manifest}   forwards that port if the head is not reachable")
        session.say(f"      ray down -y {manifest}   ends the cluster")

    show_value(session, {"manifest": str(manifest), "token": str(folder / "token")}, show)


@cluster.command(
    "pod",
    examples="aip cluster pod --lease agent-infrastructure --name agent-infrastructure-0 --ip 10.244.0.4",
)
@click.option(
    "--lease",
    envvar="AIP_LEASE",
    required=True,
    help="The name of the Lease, and of the Secret for keys (default: AIP_LEASE).",
)
@click.option("--name", envvar="AIP_POD", required=True, help="The name of this pod (default: AIP_POD).")
@click.option("--ip", envvar="AIP_POD_IP", required=True, help="Its IPv4 address (default: AIP_POD_IP).")
@click.option(
    "--port", type=click.IntRange(1, 65_535), default=8000, show_default=True, help="The gateway's port."
)
@click.option(
    "--slots",
    type=click.IntRange(1),
    default=2000,
    show_default=True,
    help="The number of agents that this pod takes.",
)
@click.option(
    "--settings",
    type=click.Path(path_type=Path, file_okay=False),
    default="/etc/aip",
    show_default=True,
    help="A folder whose aip.yaml, gateway.yaml and projects.json the head takes when they change.",
)
@click.option(
    "--await-restore",
    is_flag=True,
    envvar="AIP_AWAIT_RESTORE",
    help="Begin no empty platform: wait for `aip restore` in one pod (default: AIP_AWAIT_RESTORE).",
)
def pod(
    session: Session,
    lease: str,
    name: str,
    ip: str,
    port: int,
    slots: int,
    settings: Path,
    await_restore: bool,
) -> None:
    """Run as one of three or more identical Kubernetes pods that together form one platform.

    configs/kubernetes/deployment.yaml runs this command. The pod that holds the Lease is the head, and the other pods are its
    nodes. The command logs to stderr, and shuts down gracefully on SIGTERM.
    """
    from ..operations.pod.supervisor import Pod, run

    run(Pod(name, ip, port, lease, slots, session.home, settings, await_restore))


def make_secrets(session: Session, folder: Path, spec: ClusterSpec) -> None:
    """Create Ray's token and, for TLS, the certificate authority, unless they exist.

    The files give access to the cluster, so only the current user can read them.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    token = folder / "token"
    if not token.exists():
        write_private(token, secrets.token_hex(32).encode())
        session.say(f"made {token}")
    if spec.tls:
        from ..operations.cluster import certificate

        if not (folder / certificate.AUTHORITY).exists():
            certificate.make_authority(folder, spec.name)
            session.say(f"made {folder / certificate.AUTHORITY}")


def ray_up(manifest: Path, folder: Path, *, yes: bool) -> int:
    """Run this installation's `ray up`, with its output on stderr. Ray asks for confirmation before it starts machines."""
    command = [sys.executable, "-P", "-m", "ray.scripts.scripts", "up", str(manifest), "--no-config-cache"]
    environment = {
        **os.environ,
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": str(folder / "token"),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_UP_enable_autoscaler_v2": "1",
    }
    return subprocess.run(  # noqa: S603  # It runs our own interpreter and a fixed module.
        [*command, *(["-y"] if yes else [])], env=environment, stdout=sys.stderr.fileno(), check=False
    ).returncode
