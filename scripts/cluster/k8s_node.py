"""The first process of a Kubernetes node: it prepares its namespaces, then starts and watches the components.

`k8s_cluster.py` starts it. One certificate serves all components; pods get service accounts under RBAC, as anywhere. Claims
are bound to `local` volumes, which apply `fsGroup` as a cloud's disks do. A volume is used for one claim only.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from k8s_programs import CACHE, DEBIAN, Failed, run

STATE = CACHE / "cluster"
KUBECONFIG, READY = STATE / "kubeconfig", STATE / "ready"
NAME, ADDRESS = "node", "10.244.0.1"
PODS, SERVICES = "10.244.0.0/24", "10.96.0.0/16"
PAUSE = "localhost/pause:1"
VOLUMES = 40
STEP_TIMEOUT_S = 120.0

# The kubelet writes these sysctls of the whole machine unless they have its values, and exits if it cannot. It reads plain files.
SYSCTLS = {"kernel/panic": 10, "kernel/panic_on_oops": 1, "vm/overcommit_memory": 1}

CONTAINERD = f"""version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]  # It would create /opt/containerd.
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
restrict_oom_score_adj = true
disable_hugetlb_controller = true
cni = {{ bin_dir = "{DEBIAN}/usr/lib/cni", conf_dir = "{STATE}/cni" }}
"""
NETWORK = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": "cni0",
            "isDefaultGateway": True,
            "hairpinMode": True,
            "ipam": {"type": "host-local", "subnet": PODS},
        }
    ],
}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"x509": {"clientCAFile": f"{STATE}/ca.crt"}},
    "cgroupDriver": "cgroupfs",
    "failCgroupV1": False,
    "failSwapOn": False,
    "oomScoreAdj": 0,
    "resolvConf": "",
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "evictionHard": {"nodefs.available": "0%", "imagefs.available": "0%"},
    "imageGCHighThresholdPercent": 100,
    "volumePluginDir": "/var/lib/volume-plugins",
    "featureGates": {"KubeletInUserNamespace": True},
}
ACCESS = {
    "apiVersion": "v1",
    "kind": "Config",
    "clusters": [
        {"name": NAME, "cluster": {"server": f"https://{ADDRESS}:6443", "certificate-authority": "ca.crt"}}
    ],
    "users": [{"name": NAME, "user": {"client-certificate": "node.crt", "client-key": "node.key"}}],
    "contexts": [{"name": NAME, "context": {"cluster": NAME, "user": NAME}}],
    "current-context": NAME,
}
DNS = f"""cluster.local {{
  bind {ADDRESS}
  kubernetes cluster.local {{
    kubeconfig {KUBECONFIG} {NAME}
  }}
}}
"""

# Each component's command. Paths are relative to STATE.
ETCD = "etcd --data-dir=/run/etcd"
APISERVER = f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={ADDRESS}
    --service-cluster-ip-range={SERVICES} --authorization-mode=RBAC --client-ca-file=ca.crt
    --tls-cert-file=node.crt --tls-private-key-file=node.key --kubelet-preferred-address-types=InternalIP
    --kubelet-client-certificate=node.crt --kubelet-client-key=node.key --service-account-key-file=node.key
    --service-account-signing-key-file=node.key --service-account-issuer=https://kubernetes.default.svc"""
OTHERS = (
    """kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --root-ca-file=ca.crt
    --service-account-private-key-file=node.key --flex-volume-plugin-dir=/var/lib/volume-plugins""",
    "kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0",
    f"kubelet --kubeconfig=kubeconfig --config=kubelet.json --node-ip={ADDRESS}",
    f"""kube-proxy --kubeconfig=kubeconfig --proxy-mode=iptables --cluster-cidr={PODS} --oom-score-adj=0
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0""",
    "coredns -conf Corefile",
)


def isolate() -> None:
    """Hide this machine's state, and make its kernel's settings read-only, in this mount namespace."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    run("umount", "--lazy", "/sys")
    run("mount", "-t", "sysfs", "-o", "ro", "sysfs", "/sys")
    run("mount", "-t", "tmpfs", "cgroups", "/sys/fs/cgroup")
    for _, place, kind, options, *_ in mounts:
        if kind in ("cgroup", "cgroup2") and place.startswith("/sys/fs/cgroup/"):
            Path(place).mkdir()
            run("mount", "-t", kind, "-o", options, kind, place)
    run("mount", "-t", "tmpfs", "run", "/run")
    for name in ("lib", "log"):
        (STATE / name).mkdir()
        run("mount", "--bind", STATE / name, f"/var/{name}")
    run("mount", "--bind", "/proc/sys", "/proc/sys")
    run("mount", "--bind", "/proc/sys/net", "/proc/sys/net")  # These belong to the network namespace.
    run("mount", "-o", "remount,bind,ro", "/proc/sys")
    for name, value in SYSCTLS.items():
        plain = Path("/run", name.replace("/", "."))
        plain.write_text(f"{value}\n")
        run("mount", "--bind", plain, f"/proc/sys/{name}")
    run("mount", "--make-rshared", "/")


def connect() -> None:
    """Make the pods' bridge. Without a default route, no packet leaves it."""
    run("hostname", NAME)
    steps = ["link set lo up", "link add cni0 type bridge", f"addr add {ADDRESS}/24 dev cni0"]
    # A bridge without an address of its own takes that of a pod, and changes it when the pod is deleted.
    steps += ["link set cni0 address 02:00:00:00:00:01 up", f"route add {SERVICES} dev cni0"]
    run("ip", "-batch", "-", stdin="\n".join(steps) + "\n")


def configure() -> None:
    new = ("openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", "-days", "30")
    usage = ("-addext", "keyUsage=keyCertSign")
    run(*new, "-subj", "/CN=authority", *usage, "-keyout", "ca.key", "-out", "ca.crt")
    names = f"IP:{ADDRESS},IP:10.96.0.1,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local"
    signed = ("-CA", "ca.crt", "-CAkey", "ca.key", "-subj", f"/O=system:masters/CN={NAME}")
    leaf = ("-addext", f"subjectAltName={names}", "-addext", "basicConstraints=CA:false")
    run(*new, *signed, *leaf, "-keyout", "node.key", "-out", "node.crt")
    Path("cni").mkdir()
    Path("cni/pods.conflist").write_text(json.dumps(NETWORK))
    Path("containerd.toml").write_text(CONTAINERD)
    Path("kubelet.json").write_text(json.dumps(KUBELET))
    Path("Corefile").write_text(DNS)
    KUBECONFIG.write_text(json.dumps(ACCESS))


def storage() -> list[dict[str, Any]]:
    """The default storage class and its volumes."""
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NAME]}]}
    items: list[dict[str, Any]] = [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": default},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
    ]
    for number in range(VOLUMES):
        folder = Path("/var/lib/volumes", f"volume-{number}")
        folder.mkdir(parents=True)
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "1Ti"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
        }
        items.append(
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": folder.name}, "spec": spec}
        )
    return items


class Components:
    """The node's daemons. The node ends when one of them does."""

    def __init__(self) -> None:
        self._started: dict[int, tuple[str, subprocess.Popen[bytes]]] = {}

    def start(self, command: str) -> None:
        words = command.split()
        with Path("/var/log", f"{words[0]}.log").open("w") as log:
            process = subprocess.Popen(words, stdout=log, stderr=log)
        self._started[process.pid] = (words[0], process)

    def wait_for(self, *words: str) -> None:
        """Repeat a command of kubectl until it succeeds."""
        deadline_s = time.monotonic() + STEP_TIMEOUT_S
        while True:
            for name, process in self._started.values():
                if process.poll() is not None:
                    raise _ended(name)
            try:
                run("kubectl", f"--kubeconfig={KUBECONFIG}", *words)
            except Failed:
                if time.monotonic() > deadline_s:
                    raise
                time.sleep(1.0)
            else:
                return

    def watch(self) -> None:
        """Reap orphans, as a first process must, until a daemon ends."""
        while (pid := os.wait()[0]) not in self._started:
            pass
        raise _ended(self._started[pid][0])


def _ended(name: str) -> Failed:
    last = Path("/var/log", f"{name}.log").read_text().splitlines()[-10:]
    return Failed("\n".join([f"{name} has ended:", *last]))


def main() -> None:
    if os.getpid() != 1:
        raise Failed("not in namespaces of its own: use scripts/cluster/kubernetes")
    os.chdir(STATE)
    isolate()
    connect()
    configure()
    components = Components()
    for command in (ETCD, APISERVER, "containerd --config containerd.toml"):
        components.start(command)
    components.wait_for("get", "--raw=/readyz")
    for command in OTHERS:
        components.start(command)
    Path("storage.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": storage()}))
    components.wait_for("apply", "--validate=false", "-f", "storage.json")
    components.wait_for("wait", "--for=condition=Ready", f"node/{NAME}", "--timeout=10s")
    components.wait_for("get", "serviceaccount", "default")
    READY.touch()
    components.watch()


if __name__ == "__main__":
    try:
        main()
    except Failed as error:
        sys.exit(f"kubernetes: {error}")
