# Cluster aip on AWS, for `ray up`.
# Written by `aip cluster render`: change cluster.yaml, not this.
#
#   aip cluster launch cluster.yaml     token, checks, then `ray up`
#   ray down -y THIS_FILE               ends it

cluster_name: aip
# Of all kinds together.
max_workers: 22
idle_timeout_minutes: 5
provider:
  type: aws
  region: eu-central-1
  cache_stopped_nodes: false
# How the launcher, and later the autoscaler on the head, come in by ssh.
auth:
  ssh_user: ubuntu
# Ray and AIP run in this image, on the machine's own network; the platform's journals outlive the container.
# Code of others runs in sandboxes inside it, which Docker's own profiles of seccomp and AppArmor would forbid.
docker:
  image: registry.example.com/aip:0.1.0
  container_name: aip
  pull_before_run: true
  run_options:
    - --security-opt=seccomp=$HOME/aip-seccomp.json
    - --security-opt=apparmor=unconfined
    - --volume=aip-nodes:/var/lib/aip.nodes
  head_run_options:
    - --volume=aip-home:/var/lib/aip
# The platform's control actors live on the head, agents elsewhere; each node says how many it takes.
available_node_types:
  head:
    resources:
      CPU: 0
      control: 1
    max_workers: 0
    node_config:
      InstanceType: m7i.xlarge
      ImageId: ami-0123456789abcdef0
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs:
            VolumeSize: 100
            VolumeType: gp3
            Encrypted: true
      MetadataOptions:
        HttpTokens: required
        HttpPutResponseHopLimit: 1
  agents:
    resources:
      agent_slots: 4000
    min_workers: 0
    max_workers: 20
    node_config:
      InstanceType: m7i.2xlarge
      ImageId: ami-0123456789abcdef0
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs:
            VolumeSize: 50
            VolumeType: gp3
            Encrypted: true
      MetadataOptions:
        HttpTokens: required
        HttpPutResponseHopLimit: 1
  edge:
    resources:
      edge_slots: 500
    min_workers: 0
    max_workers: 2
    node_config:
      InstanceType: t3.medium
      ImageId: ami-0123456789abcdef0
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs:
            VolumeSize: 50
            VolumeType: gp3
            Encrypted: true
      MetadataOptions:
        HttpTokens: required
        HttpPutResponseHopLimit: 1
head_node_type: head
# Ray's token and, with TLS, the cluster's authority. `aip cluster launch` makes them; rsync brings them.
file_mounts:
  ~/.aip/ray: ~/.aip/clusters/aip
# On the machine, before its container is made.
initialization_commands:
  - >-
    echo '{"defaultAction":"SCMP_ACT_ALLOW","architectures":["SCMP_ARCH_X86_64","SCMP_ARCH_AARCH64"],"syscalls":[{"names":["acct","add_key","bpf","chroot","clock_settime","delete_module","fanotify_init","finit_module","fsconfig","fsmount","fsopen","fspick","get_mempolicy","init_module","io_uring_enter","io_uring_register","io_uring_setup","ioperm","iopl","kcmp","kexec_file_load","kexec_load","keyctl","lookup_dcookie","mbind","migrate_pages","move_mount","move_pages","open_by_handle_at","open_tree","perf_event_open","personality","pidfd_getfd","process_madvise","quotactl","quotactl_fd","reboot","request_key","set_mempolicy","set_mempolicy_home_node","setdomainname","sethostname","setns","settimeofday","swapoff","swapon","sysfs","syslog","uselib","userfaultfd","ustat","vhangup"],"action":"SCMP_ACT_ERRNO"},{"names":["socket"],"action":"SCMP_ACT_ERRNO","args":[{"index":0,"value":38,"op":"SCMP_CMP_EQ"}]},{"names":["socket"],"action":"SCMP_ACT_ERRNO","args":[{"index":0,"value":40,"op":"SCMP_CMP_EQ"}]}]}'
    >$HOME/aip-seccomp.json
# `ray up`, `exec` and `down` come through a login shell: what Ray needs to know must stand there.
setup_commands:
  - >-
    mkdir -p ~/.aip; printf '%s\n' 'export RAY_AUTH_MODE="token"' 'export RAY_AUTH_TOKEN_PATH="$HOME/.aip/ray/token"'
    'export RAY_USAGE_STATS_ENABLED="0"' 'export RAY_START_HOOK="aip.actors.launch.dashboard.keep_private"' 'export
    RAY_worker_niceness="0"' 'export RAY_health_check_timeout_ms="3000"' 'export RAY_health_check_period_ms="2000"'
    'export RAY_health_check_failure_threshold="4"' 'export RAY_AUTH_SKIP_METRICS="1"' 'export RAY_maximum_gcs_destroyed_actor_cached_count="100"'
    'export RAY_maximum_gcs_dead_worker_cached_count="100"' 'export PATH="/opt/aip/bin:$PATH"' 'export RAY_USE_TLS="1"'
    'export RAY_TLS_SERVER_CERT="$HOME/.aip/ray/node.crt"' 'export RAY_TLS_SERVER_KEY="$HOME/.aip/ray/node.key"'
    'export RAY_TLS_CA_CERT="$HOME/.aip/ray/ca.crt"' 'export RAY_gcs_rpc_server_reconnect_timeout_s="20"' >~/.aip/cluster.env
  - grep -qs aip/cluster.env ~/.bashrc || echo '. ~/.aip/cluster.env' >>~/.bashrc
  - python -m aip.operations.cluster.certificate ~/.aip/ray
head_setup_commands:
  - python -m pip install --quiet boto3
worker_setup_commands: []
# Ray's defaults are replaced: they start with `ray stop`, which ends every Ray of a host.
# A head that runs is left at work: `ray up` again changes the cluster's size.
head_start_ray_commands:
  - >-
    if (exec 3<>/dev/tcp/127.0.0.1/6379) 2>/dev/null; then grep -qs "(raylet) [^Z]" /proc/[0-9]*/stat || { echo
    "The head listens, but has no raylet. Run ray down, and launch again." >&2; false; }; else ulimit -n 65536 ||
    true; ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml --dashboard-host=127.0.0.1
    --dashboard-port=8265 --object-store-memory=536870912; fi
worker_start_ray_commands:
  - ulimit -n 65536 || true; ray start --address=$RAY_HEAD_IP:6379 --object-store-memory=536870912
