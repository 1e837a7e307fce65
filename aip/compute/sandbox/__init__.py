"""Sandboxed agents (`isolation: container`): untrusted code in a process that can reach nothing but its parent."""

from .host_features import DEFAULT, FLOOR, Demand, HostFeature, HostFeatureMissing, HostFeatures
from .image.podman import ImageUnavailable, Podman, podman_here, remove_leftovers, require_image
from .limits import SandboxLimits
from .probe import probe
from .process import SandboxLost
from .sandbox import Sandbox, inspect_for_playback, inspect_sandboxed

__all__ = [
    "DEFAULT",
    "FLOOR",
    "Demand",
    "HostFeature",
    "HostFeatureMissing",
    "HostFeatures",
    "ImageUnavailable",
    "Podman",
    "Sandbox",
    "SandboxLimits",
    "SandboxLost",
    "inspect_for_playback",
    "inspect_sandboxed",
    "podman_here",
    "probe",
    "remove_leftovers",
    "require_image",
]
