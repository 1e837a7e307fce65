"""Builds the configuration file for `ray up`, for AWS, Google Cloud or existing hosts."""

from __future__ import annotations

import json
import re
from typing import Any

from . import node
from .spec import ClusterSpec, Provider

NOTES = {
    "max_workers": "Of all kinds together.",
    "auth": "How the launcher, and later the autoscaler on the head, come in by ssh.",
    "docker": "Ray and AIP run in this image, on the machine's own network; the platform's journals outlive the container.\n"
    "Code of others runs in sandboxes inside it, which Docker's own profiles of seccomp and AppArmor would forbid.",
    "available_node_types": "The platform's control actors live on the head, agents elsewhere; each node says how many it takes.",
    "file_mounts": "Ray's token and, with TLS, the cluster's authority. `aip cluster launch` makes them; rsync brings them.",
    "initialization_commands": "On the machine, before its container is made.",
    "setup_commands": "`ray up`, `exec` and `down` come through a login shell: what Ray needs to know must stand there.",
    "head_start_ray_commands": "Ray's defaults are replaced: they start with `ray stop`, which ends every Ray of a host.\n"
    "A head that runs is left at work: `ray up` again changes the cluster's size.",
}
_PLACES = {Provider.AWS: "AWS", Provider.GCP: "Google Cloud", Provider.LOCAL: "given hosts"}
_DEFAULT = {Provider.AWS: "m7i.xlarge", Provider.GCP: "n2-standard-4"}
_GPU = re.compile(r"[ag]\d+x?-")  # Google's families of machines with GPUs: a2-highgpu-1g, g2-standard-4.
_LIBRARY = {  # The library with which the head's autoscaler requests machines.
    Provider.AWS: "python -m pip install --quiet boto3",
    Provider.GCP: "python -m pip install --quiet google-api-python-client cryptography",
}
HOST_TYPE = "local.cluster.node"  # Ray's node type for existing hosts.
WORKER_DISK_GB = 50  # Enough for the image and Ray's logs. Agents store nothing on workers.


def about(spec: ClusterSpec) -> str:
    return f"""Cluster {spec.name} on {_PLACES[spec.provider]}, for `ray up`.
Written by `aip cluster render`: change cluster.yaml, not this.

  aip cluster launch cluster.yaml     token, checks, then `ray up`
  ray down -y THIS_FILE               ends it"""


def document(spec: ClusterSpec) -> dict[str, Any]:
    auth = {"ssh_user": spec.user, **({"ssh_private_key": spec.key} if spec.key else {})}
    least, most = spec.hosts_in_use(spec.hosts) if spec.hosts else (0, spec.workers.max + spec.edge.max)
    config: dict[str, Any] = {
        "cluster_name": spec.name,
        "max_workers": most,
        "idle_timeout_minutes": spec.idle_minutes,
        "provider": _provider(spec),
        "auth": auth,
    }
    if spec.image:
        config["docker"] = {
            "image": spec.image,
            "container_name": "aip",
            "pull_before_run": True,
            "run_options": [
                f"--security-opt=seccomp={_PROFILE}",
                "--security-opt=apparmor=unconfined",
                "--volume=aip-nodes:/var/lib/aip.nodes",
            ],
            "head_run_options": ["--volume=aip-home:/var/lib/aip"],
        }
    if spec.hosts is None:
        config |= {"available_node_types": _types(spec), "head_node_type": "head"}
    config |= {
        "file_mounts": {node.SECRETS: spec.secrets},
        "initialization_commands": [f"echo '{seccomp_profile()}' >{_PROFILE}"] if spec.image else [],
        "setup_commands": node.setup_commands(spec),
        "head_setup_commands": [_LIBRARY[spec.provider]] if spec.provider in _LIBRARY else [],
        "worker_setup_commands": [],
        "head_start_ray_commands": [node.head_start(spec)],
        "worker_start_ray_commands": [node.worker_start(spec)],
    }
    if spec.hosts and least < len(spec.hosts.workers):
        config |= _autoscaled_hosts(spec, config, least, most)
    return config


def _autoscaled_hosts(spec: ClusterSpec, found: dict[str, Any], least: int, most: int) -> dict[str, Any]:
    """Return the settings that let Ray add existing hosts when agents need them, and release them afterwards.

    By default Ray gives all hosts one node type without resources, so waiting agents would never make it start a host. Ray
    accepts a custom node type only if the file also defines the built-in `HOST_TYPE`. Ray then adds no defaults and does not
    merge the lists of setup commands, so both are done here.
    """
    agents = {
        "resources": node.worker_resources(spec.workers.slots),
        "min_workers": least,
        "max_workers": most,
    }
    return {
        "available_node_types": {
            HOST_TYPE: {"resources": {}, "min_workers": 0, "max_workers": 0, "node_config": {}},
            "agents": {**agents, "node_config": {}},
        },
        "head_node_type": HOST_TYPE,
        **{
            key: found["setup_commands"] + found[key]
            for key in ("head_setup_commands", "worker_setup_commands")
        },
        "docker": found.get("docker", {}),
        "upscaling_speed": 1.0,
        "cluster_synced_files": [],
        "file_mounts_sync_continuously": False,
        "rsync_exclude": [],
        "rsync_filter": [],
    }


def _provider(spec: ClusterSpec) -> dict[str, Any]:
    if spec.hosts:
        workers = [str(host) for host in (*spec.hosts.workers, *spec.hosts.edge)]
        return {"type": "local", "head_ip": str(spec.hosts.head), "worker_ips": workers}
    provider: dict[str, Any] = {"type": spec.provider.value, "region": spec.region}
    if spec.zone:
        provider["availability_zone"] = spec.zone
    if spec.provider is Provider.GCP:
        return provider | {"project_id": spec.project}
    # A stopped machine would return with its old journals, and its disk costs money in the meantime.
    return provider | {"cache_stopped_nodes": False}


def _types(spec: ClusterSpec) -> dict[str, Any]:
    machine = _aws if spec.provider is Provider.AWS else _gcp
    head = spec.head.type or _DEFAULT[spec.provider]
    types: dict[str, Any] = {
        "head": {
            "resources": {"CPU": 0, **node.head_resources()},
            "max_workers": 0,
            "node_config": machine(head, spec.head.disk_gb, spec.system),
        }
    }
    for name, (kind, least, most, resources) in node.node_types(spec).items():
        kind = kind or _DEFAULT[spec.provider]
        types[name] = {
            "resources": {**_cpus(spec.provider, kind), **resources},
            "min_workers": least,
            "max_workers": most,
            "node_config": machine(kind, WORKER_DISK_GB, spec.system),
        }
    return types


def _aws(kind: str, disk_gb: int, system: str) -> dict[str, Any]:
    disk = {"DeviceName": "/dev/sda1", "Ebs": {"VolumeSize": disk_gb, "VolumeType": "gp3", "Encrypted": True}}
    # Require IMDSv2, so that an agent which is tricked into a request cannot obtain the machine's credentials.
    return {
        "InstanceType": kind,
        **({"ImageId": system} if system else {}),
        "BlockDeviceMappings": [disk],
        "MetadataOptions": {"HttpTokens": "required", "HttpPutResponseHopLimit": 1},
    }


def _gcp(kind: str, disk_gb: int, system: str) -> dict[str, Any]:
    source = system or "projects/deeplearning-platform-release/global/images/family/common-cpu"
    disk = {"boot": True, "autoDelete": True, "type": "PERSISTENT"}
    config: dict[str, Any] = {
        "machineType": kind,
        "disks": [{**disk, "initializeParams": {"diskSizeGb": disk_gb, "sourceImage": source}}],
    }
    # GPU machines cannot be live-migrated during host maintenance, and Google refuses to create one without this setting.
    return config | ({"scheduling": {"onHostMaintenance": "TERMINATE"}} if _GPU.match(kind) else {})


def _cpus(provider: Provider, kind: str) -> dict[str, int]:
    """Return the CPU count from the end of a Google machine type's name. For AWS, the launcher looks the count up itself."""
    match = re.search(r"-(\d+)$", kind) if provider is Provider.GCP else None
    return {"CPU": int(match[1])} if match else {}


# The container's filter of system calls ---------------------------------------------------------------------------------


_PROFILE = "$HOME/aip-seccomp.json"  # The shells that `ray up` uses do not expand `~` inside a word.
SANDBOX = ("unshare", "mount", "umount2", "pivot_root", "mount_setattr")
REFUSED = """
acct add_key bpf chroot clock_settime delete_module fanotify_init finit_module fsconfig fsmount fsopen fspick
get_mempolicy init_module io_uring_enter io_uring_register io_uring_setup ioperm iopl kcmp kexec_file_load
kexec_load keyctl lookup_dcookie mbind migrate_pages move_mount move_pages open_by_handle_at open_tree
perf_event_open personality pidfd_getfd process_madvise quotactl quotactl_fd reboot request_key set_mempolicy
set_mempolicy_home_node setdomainname sethostname setns settimeofday swapoff swapon sysfs syslog uselib
userfaultfd ustat vhangup
""".split()  # noqa: SIM905 - easier to read than a list of fifty strings
# The blocked socket families: AF_ALG exposes the kernel's ciphers, and AF_VSOCK connects to a virtual machine's host.
FAMILIES = (38, 40)


def seccomp_profile() -> str:
    """Return the seccomp profile of AIP's container as one line of JSON, for Docker, podman, containerd and CRI-O.

    AIP's sandbox (`isolation: container`) creates namespaces and its own root file system. The default profiles of Docker and
    Kubernetes allow that only to administrators. So this profile denies the system calls that Docker denies, except the five in
    `SANDBOX`. Unlike Docker's, it allows calls added by later kernels, and `clone` with new namespaces, which is no more
    powerful than `unshare`. It also denies `chroot` and `personality`, which AIP does not need. Programs of another
    architecture are killed. Source: moby/profiles `seccomp/default.json`, `apparmor/template.go`.

    This profile confines AIP's own code. A sandboxed agent has its own filter, which is an allowlist.
    """
    rules: list[dict[str, Any]] = [{"names": REFUSED, "action": "SCMP_ACT_ERRNO"}]
    for family in FAMILIES:
        compared = {"index": 0, "value": family, "op": "SCMP_CMP_EQ"}
        rules.append({"names": ["socket"], "action": "SCMP_ACT_ERRNO", "args": [compared]})
    profile = {
        "defaultAction": "SCMP_ACT_ALLOW",
        "architectures": ["SCMP_ARCH_X86_64", "SCMP_ARCH_AARCH64"],
        "syscalls": rules,
    }
    return json.dumps(profile, separators=(",", ":"))
