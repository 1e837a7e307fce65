"""Refuses the commands that are unsafe inside a Kubernetes pod that runs `aip cluster pod`.

Such commands would use the wrong data directory, or bypass the process that starts and stops the platform in the pod.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...errors import PlatformUnavailable, UsageError
from ...storage.settings import Home

ANYWHERE = ("cluster", "doctor")
OF_SUPERVISOR = ("up", "down", "dev", "gateway")


def refuse_in_pod(words: Sequence[str], home: Home, lease: str) -> None:
    """Raise `UsageError` if a command is not allowed in a pod, or `PlatformUnavailable` if this pod is not the head."""
    from aip.actors.records.running import find

    from ...runtime.guard.restore_record import last_restore
    from .platforms import needs_platform

    command = " ".join(words)
    if not words or words[0] in ANYWHERE or not needs_platform(words):
        return
    if words[0] == "restore":
        from ...operations.pod.messages import AWAITING

        if (home.platform / AWAITING).exists():
            return
        raise UsageError(
            "this pod is not waiting for a backup, and a restore never replaces existing data",
            hint='restore into a new deployment with AIP_AWAIT_RESTORE set to "yes": see docs/operate/cluster.md',
        )
    if words[0] in OF_SUPERVISOR:
        raise UsageError(
            f"`aip {command}` is not allowed in this pod, which starts and stops the platform and its gateway automatically",
            hint="restart the pods instead: kubectl rollout restart statefulset -l app=aip",
        )
    # The pod with an unsettled backup becomes the head only after the operator has settled it there.
    if find(home) is None and not last_restore(home).is_unsettled:
        head = f"$(kubectl get lease {lease} -o jsonpath={{.spec.holderIdentity}})"
        raise PlatformUnavailable(
            "this pod is not the head of its platform, so it cannot run this command",
            hint=f"run it in the head pod: kubectl exec {head} -- aip {command}",
        )
