"""The platform of configs/kubernetes as its operator sees it through kubectl, and the faults of its pods."""

from __future__ import annotations

import json
import secrets
import tempfile
import time
from pathlib import Path
from typing import Any

from k8s_programs import Failed, run
from lab import until

NAME = "agent-infrastructure"  # Of the StatefulSet, the Service and the Lease.
PODS = tuple(f"{NAME}-{number}" for number in range(3))
READY_TIMEOUT_S = 600.0
ROLLOUT_TIMEOUT_S = 1200


def get(kind: str, name: str) -> Any:
    return json.loads(run("kubectl", "get", kind, name, "-o", "json"))


def head() -> str:
    return str(get("lease", NAME)["spec"].get("holderIdentity", ""))


def pods() -> dict[str, Any]:
    found = json.loads(run("kubectl", "get", "pods", "-l", "app=aip", "-o", "json"))["items"]
    return {pod["metadata"]["name"]: pod for pod in found}


def service() -> str:
    spec = get("service", NAME)["spec"]
    return f"{spec['clusterIP']}:{spec['ports'][0]['port']}"


def volume(pod: str) -> str:
    return str(get("persistentvolumeclaim", f"data-{pod}")["spec"]["volumeName"])


def shell(pod: str, script: str, stdin: str = "") -> str:
    return run("kubectl", "exec", "-i", pod, "--", "sh", "-c", script, stdin=stdin)


def aip(command: str) -> Any:
    """The JSON that a command prints in the head's pod."""
    return json.loads(shell(head(), f"aip {command} -o json"))


def copy(pod: str, path: str, text: str) -> None:
    shell(pod, f'mkdir -p "{Path(path).parent}" && cat >"{path}"', text)


def wait_until_ready() -> None:
    def is_ready(pod: Any) -> bool:
        conditions = {one["type"]: one["status"] for one in pod["status"].get("conditions", [])}
        return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]

    def all_ready() -> bool:
        time.sleep(2.0)  # Each kubectl takes processor time from the pods.
        return {name for name, pod in pods().items() if is_ready(pod)} == set(PODS)

    until(all_ready, READY_TIMEOUT_S, "three pods are ready")


def apply(manifests: Path) -> None:
    run("kubectl", "apply", "-f", manifests)


def remove(manifests: Path) -> None:
    """Delete the platform with its volumes."""
    run("kubectl", "delete", "--ignore-not-found", "-f", manifests)
    run("kubectl", "delete", "pods,persistentvolumeclaims", "-l", "app=aip", "--grace-period=1")


def back_up_and_restore(manifests: Path) -> None:
    """Replace the platform by a new deployment with its backup, by the commands of docs/operate/cluster.md."""
    with tempfile.NamedTemporaryFile() as file:
        key = f"env AIP_BACKUP_KEY={secrets.token_hex(32)}"
        run("sh", "-c", f"kubectl exec {head()} -- {key} aip backup - > {file.name}")
        remove(manifests)
        edit = 's/AIP_AWAIT_RESTORE, value: "no"/AIP_AWAIT_RESTORE, value: "yes"/'
        run("sh", "-c", f"sed '{edit}' {manifests}/deployment.yaml | kubectl apply -f -")

        def is_waiting() -> bool:
            time.sleep(2.0)
            try:
                return run("kubectl", "logs", "-l", "app=aip").count("waiting for a backup") == len(PODS)
            except Failed:  # A container has not started yet.
                return False

        until(is_waiting, READY_TIMEOUT_S, "three pods wait for a backup")
        run("sh", "-c", f"kubectl exec -i {PODS[1]} -- {key} aip restore - < {file.name}")
        run("kubectl", "exec", PODS[1], "--", "aip", "restored", "settle", "--without-log")
    wait_until_ready()


def lose(pod: str) -> float:
    """Delete a pod and its volume as the loss of its machine would, without a moment to shut down. Returns when it stopped."""
    (status,) = get("pod", pod)["status"]["containerStatuses"]
    send = ("ctr", "-n", "k8s.io", "tasks", "kill", "--all", status["containerID"].partition("://")[2])
    lost_s = time.monotonic()
    run(*send[:-1], "--signal=SIGSTOP", send[-1])  # Killed first, it would be restarted on the same volume.
    run("kubectl", "delete", f"persistentvolumeclaim/data-{pod}", f"pod/{pod}", "--force", "--wait=false")
    run(*send[:-1], "--signal=SIGKILL", send[-1])
    return lost_s


def delete_pods() -> None:
    run("kubectl", "delete", "pods", *PODS)


def roll_out(image: str) -> None:
    run("kubectl", "set", "image", f"statefulset/{NAME}", f"aip={image}")
    run("kubectl", "rollout", "status", f"statefulset/{NAME}", f"--timeout={ROLLOUT_TIMEOUT_S}s")


def last_words() -> str:
    """The pods' states and the end of their logs."""
    try:
        logs = run("kubectl", "logs", "-l", "app=aip", "--prefix", "--tail=30", "--ignore-errors")
        return run("kubectl", "get", "pods,persistentvolumeclaims,leases", "-o", "wide") + logs
    except Failed as error:
        return str(error)
