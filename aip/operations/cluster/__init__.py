"""Generates the files for `ray up` and KubeRay from a short `cluster.yaml`."""

from .ignored import warnings_of
from .manifests import Manifest, problems_of, render
from .spec import ClusterSpec, Provider, read

__all__ = ["ClusterSpec", "Manifest", "Provider", "problems_of", "read", "render", "warnings_of"]
