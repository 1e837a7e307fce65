"""Clusters: from a short `cluster.yaml` to the files that `ray up` and KubeRay read."""

from .ignored import warnings_of
from .manifests import Manifest, problems_of, render
from .spec import ClusterSpec, Provider, read

__all__ = ["ClusterSpec", "Manifest", "Provider", "problems_of", "read", "render", "warnings_of"]
