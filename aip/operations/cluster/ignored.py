"""Warnings about settings of `cluster.yaml` that have no effect or leave no room. One file may serve several providers."""

from __future__ import annotations

from collections.abc import Iterator

from ...storage.settings import DEFAULT_LIMITS
from .spec import ClusterSpec, Hosts, Provider

_CLOUDS = (Provider.AWS, Provider.GCP)
_OVER_SSH = (*_CLOUDS, Provider.LOCAL)
# The providers that use each key. All providers use the keys that are not listed.
_READ_BY: dict[str, tuple[Provider, ...]] = {
    **dict.fromkeys(("region", "zone", "system", "head.type", "workers.type", "edge.type"), _CLOUDS),
    **dict.fromkeys(("head.disk_gb", "edge.min", "edge.max"), (*_CLOUDS, Provider.KUBERAY)),
    **dict.fromkeys(("user", "key", "setup", "folder", "dashboard"), _OVER_SSH),
    "project": (Provider.GCP,),
    "hosts": (Provider.LOCAL,),
    "seccomp": (Provider.KUBERAY,),
}


def warnings_of(spec: ClusterSpec) -> Iterator[str]:
    provider = spec.provider
    if spec.hosts and provider in _CLOUDS:
        yield f"`provider: {provider}` has no effect beside `hosts`: write `provider: local`, or remove `hosts`"
        provider = Provider.LOCAL
    for key, providers in _READ_BY.items():
        if spec.is_given(key) and provider not in providers:
            yield f"`{key}` has no effect with provider {provider}: it is for {', '.join(providers)}"
    if spec.workers.slots < DEFAULT_LIMITS.density:
        yield (
            f"`workers.slots` is {spec.workers.slots}, but a process of agents takes {DEFAULT_LIMITS.density} slots by default, "
            "so no plan could start: raise it, or lower `limits.density` in aip.yaml to that number"
        )
    if spec.hosts and provider is Provider.LOCAL:
        yield from _of_hosts(spec, spec.hosts)
        return
    if not spec.workers.max and not spec.is_given("workers.max"):
        yield "`workers` has no `max`, so no worker will start: set `workers.max`"
    if not spec.edge.max and spec.is_given("edge") and not spec.is_given("edge.max"):
        yield "`edge` has no `max`, so no edge node will start: set `edge.max`"


def _of_hosts(spec: ClusterSpec, hosts: Hosts) -> Iterator[str]:
    if hosts.edge:
        for key in filter(spec.is_given, ("workers.min", "workers.max", "idle_minutes")):
            yield (
                f"`{key}` has no effect beside `hosts.edge`: Ray cannot choose a host by its kind, "
                "so all hosts stay in the cluster"
            )
        return
    if spec.is_given("edge.slots"):
        yield "`edge.slots` has no effect without `hosts.edge`"
    if spec.workers.min > len(hosts.workers):
        yield f"`workers.min` is {spec.workers.min}, but `hosts.workers` has only {len(hosts.workers)}: add hosts"
    if hosts.workers and spec.is_given("workers.max") and not spec.workers.max:
        yield "`workers.max: 0` has no effect on given hosts: remove them from `hosts.workers` instead"
    if spec.is_given("idle_minutes") and not spec.is_given("workers.min"):
        yield "`idle_minutes` has no effect, because given hosts stay in the cluster by default: set `workers.min`"
