"""`ClusterSpec`: the settings of a cluster in `cluster.yaml`, from which its launcher's files are made.

name: research
provider: aws
region: eu-central-1
image: registry.example.com/aip:0.1.0
workers: {type: m7i.2xlarge, max: 20}
"""

from __future__ import annotations

from enum import StrEnum
from ipaddress import IPv4Address
from typing import Annotated, Any, Self

import yaml
from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from ...errors import UsageError

# The default number of agents per node. Four cells of 500 agents each fit well on one core and in 400 MB.
SLOTS = 2_000
# Follows the naming rules of Kubernetes, which are the strictest of all providers, and leaves room for suffixes.
NAME = r"^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$"
PLAIN = r"^[\w./:@~+-]+$"  # Characters that need no quotes in a shell command.

Word = Annotated[str, Field(pattern=PLAIN)]


class Provider(StrEnum):
    AWS = "aws"
    GCP = "gcp"
    LOCAL = "local"
    KUBERAY = "kuberay"


class _Part(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class Head(_Part):
    """The node that runs Ray's head and stores the platform's journals. It hosts no user agents."""

    type: Word = ""
    disk_gb: Annotated[int, Field(ge=20, description="Journals, artifacts and logs are on this disk.")] = 100


class Workers(_Part):
    """Worker nodes, which are added and removed according to the demand of agents."""

    type: Word = ""
    min: Annotated[int, Field(ge=0)] = 0
    max: Annotated[int, Field(ge=0)] = 0
    slots: Annotated[int, Field(ge=1, description="Agents that one of them takes.")] = SLOTS

    @model_validator(mode="after")
    def ordered(self) -> Self:
        if self.min > self.max:
            raise ValueError(f"min ({self.min}) is greater than max ({self.max})")
        return self


class Hosts(_Part):
    """Existing machines, by their addresses."""

    head: IPv4Address
    workers: tuple[IPv4Address, ...] = ()
    edge: tuple[IPv4Address, ...] = ()


class ClusterSpec(_Part):
    """The settings in `cluster.yaml`. Which fields are required depends on the `provider`."""

    name: str = Field("aip", pattern=NAME)
    provider: Provider
    region: Word = ""
    zone: Word = ""
    project: Word = Field("", description="gcp: the project's id.")
    head: Head = Head()
    workers: Workers = Workers(max=10)
    edge: Workers = Workers()
    hosts: Hosts | None = Field(None, description="local: the machines.")
    user: Word = Field("ubuntu", description="The user for logins on the nodes.")
    key: Word = Field("", description="The private key for it; empty: the cloud's launcher makes one.")
    image: Word = Field("", description="Container image with AIP; see configs/Dockerfile.")
    environment: Word = Field(
        "", description="Instead of an image: the Python environment with AIP on each node."
    )
    system: Word = Field(
        "", description="aws, gcp: the machines' own image, with Docker; empty: the one that Ray takes."
    )
    seccomp: Word = Field(
        "", description="kuberay: a profile in the folder of each node's kubelet; empty: none is applied."
    )
    setup: tuple[str, ...] = Field((), description="Commands that prepare a node, before all others.")
    idle_minutes: float = Field(5, gt=0, description="A worker without agents leaves after this long.")
    folder: Word = Field("~/.aip/clusters", description="Where token and certificates lie on this machine.")
    tls: bool = Field(True, description="Encrypt Ray's own traffic (gRPC, both sides with certificates).")
    redis: Word = Field("", description="HOST:PORT of a Redis: the cluster survives the loss of its head.")
    replicas: int = Field(
        1, description="kuberay: 3 or 5 pods keep the journals, and a lost head restores itself."
    )
    dashboard: IPv4Address = Field(
        IPv4Address("127.0.0.1"), description="Where Ray's dashboard and job server listen on the head."
    )

    @model_validator(mode="before")
    @classmethod
    def up_to_all_hosts(cls, data: Any) -> Any:
        """Default `workers.max` to the number of listed hosts if only `workers.min` is set."""
        match data:
            case {"hosts": {"workers": [*hosts]}, "workers": {"min": _} as workers} if "max" not in workers:
                return {**data, "workers": {**workers, "max": len(hosts)}}
        return data

    @model_validator(mode="after")
    def fits(self) -> Self:
        needed = {
            Provider.AWS: ("region",),
            Provider.GCP: ("region", "zone", "project"),
            Provider.LOCAL: ("hosts",),
            Provider.KUBERAY: ("image",),
        }[self.provider]
        missing = [name for name in needed if not getattr(self, name)]
        if missing:
            raise ValueError(f"provider {self.provider} needs {', '.join(missing)}")
        if bool(self.image) == bool(self.environment):
            raise ValueError("say where AIP is on the nodes: set exactly one of `image` and `environment`")
        if self.replicas != 1:
            self._check_replicas()
        return self

    def _check_replicas(self) -> None:
        if self.replicas not in (3, 5):
            raise ValueError("replicas must be 1, 3 or 5")
        if self.provider is not Provider.KUBERAY:
            raise ValueError(
                "`replicas` works only with KubeRay; with `ray up`, run this on the head: aip up --address auto --replicas 3"
            )
        if not self.redis:
            raise ValueError(
                "replicas need `redis`: without it, the workers and their replicas stop when the head fails"
            )
        if self.workers.min < self.replicas - 1:
            raise ValueError(f"{self.replicas} replicas need `workers.min` of at least {self.replicas - 1}")

    def is_given(self, key: str) -> bool:
        """Return whether the file or a command-line option sets a key, such as `workers.min`."""
        section, _, name = key.partition(".")
        return section in self.model_fields_set and (
            not name or name in getattr(self, section).model_fields_set
        )

    def hosts_in_use(self, hosts: Hosts) -> tuple[int, int]:
        """Return the minimum and maximum number of `hosts` that run a worker. The two are equal unless `workers.min` is set."""
        count = len(hosts.workers) + len(hosts.edge)
        if hosts.edge:  # Start all hosts, since Ray's autoscaler cannot tell edge hosts from the others.
            return count, count
        most = min(self.workers.max or count, count) if self.is_given("workers.max") else count
        return min(self.workers.min, most) if self.is_given("workers.min") else most, most

    @property
    def secrets(self) -> str:
        """The folder, on the machine that runs `ray up`, that holds Ray's auth token and the TLS keys."""
        return f"{self.folder}/{self.name}"


def read(source: bytes | str, name: str, changes: dict[str, Any] | None = None) -> ClusterSpec:
    """Parse a cluster file, and apply the command line's `changes` on top. Raises `UsageError`."""
    try:
        values = yaml.safe_load(source) or {}
    except yaml.YAMLError as error:
        raise UsageError(f"{name} is not YAML: {error}") from None
    if not isinstance(values, dict):
        raise UsageError(
            f"{name} is not a cluster file", hint="a cluster file begins with a line such as `provider: aws`"
        )
    try:
        return ClusterSpec.model_validate(_deep_merge(values, changes or {}))
    except ValidationError as error:
        problems = [
            {
                "where": ".".join(map(str, detail["loc"])),
                "message": detail["msg"].removeprefix("Value error, "),
            }
            for detail in error.errors()
        ]
        raise UsageError(
            f"{name} is not a valid cluster", hint="see docs/operate/cluster.md", problems=problems
        ) from None


def _deep_merge(below: dict[str, Any], above: dict[str, Any]) -> dict[str, Any]:
    result = dict(below)
    for key, value in above.items():
        old = result.get(key)
        result[key] = _deep_merge(old, value) if isinstance(old, dict) and isinstance(value, dict) else value
    return result
