"""How a start learns its replicas: from options, aip.yaml and the home; and from cluster.yaml on Kubernetes."""

from __future__ import annotations

import subprocess

import pytest

from aip.actors.launch.ray_head import LaunchOptions
from aip.actors.launch.replicas import formation_of, with_nodes
from aip.consensus.settings import FOUND, RESTORE, RESTORE_IF_LOST, GroupRecord, write_group
from aip.errors import UsageError
from aip.operations.cluster import kuberay, read
from aip.storage.settings import Home

THREE = GroupRecord("g", 3)
CLUSTER = "{provider: kuberay, image: aip, replicas: 3, redis: 'redis:6379', workers: {min: 2, max: 5}}"


def started(tmp_path, settings, record, options):
    home, options = Home(tmp_path / "home"), LaunchOptions(**options)
    home.make()
    (home.root / "aip.yaml").write_text(f"consensus: {{{settings.replace('HOME', str(home.root))}}}")
    if record:
        write_group(home, record)
    formation = formation_of(home, options)
    return formation.replicas, formation.mode, with_nodes(home, options, formation).nodes


@pytest.mark.parametrize(
    ("settings", "record", "options", "expected"),
    [
        ("", None, {}, (1, "", 0)),
        ("replicas: 3", None, {}, (3, FOUND, 2)),
        ("replicas: 3", None, {"replicas": 5}, (5, FOUND, 4)),
        ("", THREE, {}, (3, "", 2)),
        ("", THREE, {"replicas": 1}, (1, "", 0)),
        ("", THREE, {"address": "auto", "restore_if_lost": True}, (3, "", 0)),
        ("", None, {"replicas": 3, "restore_if_lost": True}, (3, RESTORE_IF_LOST, 2)),
        ("", None, {"restore": True}, (0, RESTORE, 2)),
        ("", GroupRecord("g", 3, unfinished=FOUND), {}, (3, FOUND, 2)),
    ],
)
def test_options_override_settings_which_override_the_last_start(
    tmp_path, settings, record, options, expected
) -> None:
    assert started(tmp_path, settings, record, options) == expected


@pytest.mark.parametrize(
    ("settings", "record", "options", "said"),
    [
        ("replicas: 2", None, {}, "1, 3 or 5"),
        ("replicas: true", None, {}, "replicas"),
        ("folder: here", None, {}, "must begin with"),
        ("replicas: 3, folder: HOME/copies", None, {}, "inside the data directory"),
        ("", None, {"replicas": 3, "nodes": 1}, "need 2 nodes"),
        ("", None, {"replicas": 3, "nodes_max": 5}, "need 2 nodes"),
        ("", None, {"replicas": 1, "restore": True}, "needs replicas"),
        ("", GroupRecord("g", 3, unfinished=RESTORE), {}, "interrupted"),
    ],
)
def test_a_start_that_cannot_work_is_refused_before_ray_starts(
    tmp_path, settings, record, options, said
) -> None:
    with pytest.raises(UsageError, match=said):
        started(tmp_path, settings, record, options)


@pytest.mark.parametrize(
    ("change", "said"), [({"replicas": 4}, "1, 3 or 5"), ({"replicas": 5}, "workers.min")]
)
def test_a_cluster_needs_a_worker_for_each_further_replica(change, said) -> None:
    with pytest.raises(UsageError) as refused:
        read(CLUSTER, "cluster.yaml", change)
    assert said in str(refused.value.details)


def test_a_head_on_kubernetes_takes_keys_into_an_empty_home_until_it_can_restore(tmp_path) -> None:
    _, (_, cluster) = kuberay.documents(read(CLUSTER, "cluster.yaml"), "cluster")
    container = cluster["spec"]["headGroupSpec"]["template"]["spec"]["containers"][0]
    script = container["lifecycle"]["postStart"]["exec"]["command"][-1]
    places = {
        kuberay.HOME: "home",
        kuberay.BROUGHT: "run",
        "/proc/1/fd/1": "log",
        "/dev/tcp/127.0.0.1/6379": "ray",
    }
    for theirs, ours in places.items():
        script = script.replace(theirs, str(tmp_path / ours))
    around = """
    aip() { echo "$*"; [ -f home/keys/audit.key ]; }
    sleep() { mkdir -p run/keys run/secrets; touch run/keys/{audit,effects}.key run/secrets/TOKEN; }
    """
    subprocess.run(["bash", "-c", f"{around}{script} wait"], cwd=tmp_path, check=True, timeout=60)
    assert (tmp_path / "log").read_text().count("--replicas 3 --restore-if-lost") == 2
    for name in ("keys/audit.key", "platform/effects.key", "secrets/TOKEN"):
        assert (tmp_path / "home" / name).stat().st_mode & 0o777 == 0o600
