# Cluster aip on given hosts, for `ray up`.
# Written by `aip cluster render`: change cluster.yaml, not this.
#
#   aip cluster launch cluster.yaml     token, checks, then `ray up`
#   ray down -y THIS_FILE               ends it

cluster_name: aip
# Of all kinds together.
max_workers: 3
idle_timeout_minutes: 5
provider:
  type: local
  head_ip: 10.0.0.1
  worker_ips:
    - 10.0.0.2
    - 10.0.0.3
    - 10.0.0.4
# How the launcher, and later the autoscaler on the head, come in by ssh.
auth:
  ssh_user: aip
  ssh_private_key: ~/.ssh/id_ed25519
# Ray's token and, with TLS, the cluster's authority. `aip cluster launch` makes them; rsync brings them.
file_mounts:
  ~/.aip/ray: ~/.aip/clusters/aip
# On the machine, before its container is made.
initialization_commands: []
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
head_setup_commands: []
worker_setup_commands: []
# Ray's defaults are replaced: they start with `ray stop`, which ends every Ray of a host.
# A head that runs is left at work: `ray up` again changes the cluster's size.
head_start_ray_commands:
  - >-
    if (exec 3<>/dev/tcp/127.0.0.1/6379) 2>/dev/null; then grep -qs "(raylet) [^Z]" /proc/[0-9]*/stat || { echo
    "The head listens, but has no raylet. Run ray down, and launch again." >&2; false; }; else export RAY_enable_autoscaler_v2=0;
    ulimit -n 65536 || true; ray start --head --num-cpus=0 --node-ip-address=10.0.0.1 --resources='{"control": 1}'
    --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml --dashboard-host=127.0.0.1 --dashboard-port=8265
    --object-store-memory=536870912; fi
worker_start_ray_commands:
  - >-
    ulimit -n 65536 || true; set -- $SSH_CONNECTION; export resources='{"agent_slots": 2000}' address=$3; case $3
    in 10.0.0.4) resources='{"edge_slots": 2000}';; esac; setsid bash -c 'ray start --block --node-ip-address=$address
    --resources="$resources" --address=$RAY_HEAD_IP:6379 --object-store-memory=536870912 & until raylet=$(grep -ls
    "(raylet) . $! " /proc/[0-9]*/stat) || [ ! -d /proc/$! ]; do sleep 1; done; while [ -e "$raylet" -a -d /proc/$!
    ]; do sleep 1; done; kill -KILL 0' </dev/null >~/.aip/ray.log 2>&1 &
