"""Follows the guide to Kubernetes, and runs the pods that the control plane admits with `podman kube play`."""

from __future__ import annotations

import json
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import yaml

from tests.support.cloudnative_pg import PRIMARY, PROGRAMS, REPLICA, Cluster
from tests.support.containers.images import variant_image
from tests.support.containers.network import Network, network
from tests.support.containers.podman import environment, podman
from tests.support.docs.guide import Guide
from tests.support.docs.pages import blocks
from tests.support.docs.terminal import terminal
from tests.support.invariant import check_invariant
from tests.support.kubernetes import CHART, ControlPlane, Object, control_plane, example, write_certificate
from tests.support.kubernetes_pods import Pod, Pods, pods_of
from tests.support.waiting import Polls

pytestmark = [pytest.mark.slow, pytest.mark.podman]

PAGE = "docs/howto/kubernetes.md"
STORES = ("s1", "s2", "s3")
HOOK_NAMES = ("crm-threefold-catch-up-0", "crm-threefold-catch-up-1")


class Site:
    """A reader's folder, the database, and the pods. ``confirmed`` counts the rows whose commit has returned."""

    def __init__(self, home: Path, guide: Guide, plane: ControlPlane, net: Network, pods: Pods) -> None:
        self.home, self.guide, self.plane, self.net, self.pods = home, guide, plane, net, pods
        self.stores: list[Pod] = []
        self.servers: list[Pod] = []
        self.confirmed = 0
        self.password, self.token = secrets.token_hex(16), secrets.token_hex(16)
        self.certificates = home / "certificates"
        self.certificates.mkdir()
        write_certificate(self.certificates, "crm-rw", *STORES, *HOOK_NAMES)
        (self.certificates / "tls.key").chmod(0o644)
        (block,) = (each for each in blocks(PAGE) if each.language == "yaml")
        self.database = Cluster(net, yaml.safe_load(block.text)["spec"], self.certificates, self.password)
        self.database.sql("CREATE TABLE orders (id int PRIMARY KEY); GRANT SELECT ON orders TO threefold")

    def commit(self) -> None:
        self.database.sql(f"INSERT INTO orders VALUES ({self.confirmed})")
        self.confirmed += 1

    def outside(self, *command: str, **variables: str) -> str:
        """Runs a command on a machine outside the cluster, which has the folder `dr`.

        Until the stores run, their names lead to loopback. The host's name server could know other machines by them.
        """
        mounts = [f"--volume={self.home / 'dr'}:/dr", f"--volume={self.certificates}:/certificates:ro"]
        variables["THREEFOLD_CONFIG"] = "/dr/crm/threefold.toml"
        given = [f"--env={name}={value}" for name, value in variables.items()]
        given += [f"--add-host={name}:127.0.0.1" for name in STORES if not self.stores]
        options = [f"--network={self.net.default}", "--rm", "--hostname=outside", "--entrypoint=", *mounts, *given]
        return podman("run", *options, variant_image(), *command)

    def write_values(self, name: str, values: Object) -> Object:
        values |= {"image": {"repository": variant_image(), "tag": "latest", "pullPolicy": "Never"}}
        (self.home / name).write_text(yaml.safe_dump(values))
        return values

    def create(self, kind: str, name: str, *files: str, text: str = "") -> None:
        sources = [f"--from-literal={text}"] if text else [f"--from-file={self.certificates / each}" for each in files]
        self.plane.run("kubectl", "create", *kind.split(), name, *sources)

    def play_store(self, release: str) -> Pod:
        return self.pods.play(*self.plane.pods(f"app.kubernetes.io/instance={release}"), release)

    def play_server(self, number: int) -> Pod:
        (pod,) = self.plane.pods(f"statefulset.kubernetes.io/pod-name=crm-threefold-protect-{number}")
        return self.pods.play(pod, HOOK_NAMES[number])

    def finish_job(self, name: str) -> None:
        """Podman's name server is briefly away whenever a container starts on this machine."""
        for _ in range(3):
            pod = self.pods.play(*self.plane.pods(f"job-name={name}"))
            if podman("wait", pod.container) == "0":
                return
            if "failed to resolve host" not in pod.log:
                break
        raise AssertionError(pod.log)

    def wait_for_state(self, state: str) -> list[Pod]:
        """Waits until all servers report it in their metrics. Returns them, the leader first."""
        for _ in Polls(f"state {state}", output=lambda: self.servers[0].log + self.servers[1].log, every=1):
            metrics = {pod: pod.get(9780, "/metrics")[1] for pod in self.servers}
            if all(f'threefold_protection_state{{state="{state}",system="crm"}} 1' in m for m in metrics.values()):
                break
        return sorted(self.servers, key=lambda pod: 'threefold_leader{system="crm"} 1' not in metrics[pod])


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    variant_image()
    with control_plane(tmp_path) as plane, network() as net, pods_of(plane, net) as pods:
        variables = {"KUBECONFIG": str(plane.config), "CONTAINERS_CONF": environment()["CONTAINERS_CONF"]}
        async with terminal(**variables, KUBECACHEDIR=str(tmp_path / "cache")) as shell:
            (shell.home / "chart").symlink_to(CHART)
            yield Site(shell.home, Guide(PAGE, shell), plane, net, pods)


async def test_the_pods_protect_a_database(site: Site) -> None:
    write_the_settings(site)
    await install_the_stores(site)
    await install_the_servers(site)
    await let_commits_wait(site)
    both_servers_are_healthy_and_restricted(site)
    the_jobs_succeed(site)
    the_waiting_server_takes_over(site)
    absent_stores_restart_nothing(site)
    the_hook_reaches_the_servers(site)
    a_recovery_has_every_commit(site)


def write_the_settings(site: Site) -> None:
    (site.home / "dr").mkdir()
    (site.home / "dr").chmod(0o777)
    stores = [f"--store=s3://acme-dr/crm?endpoint=https://{name}:9101&ca_file=/certificates/ca.crt" for name in STORES]
    secret = secrets.token_hex(16)
    access = {f"{name.upper()}_{key}": value for name in STORES for key, value in (("KEY", "a"), ("SECRET", secret))}
    database = "--database=host=crm-rw user=threefold dbname=postgres"
    site.outside("threefold", "init", "/dr/crm", database, "--name=crm", *stores, PGPASSWORD=site.password, **access)
    site.guide.words["=dr/"] = "=dr/crm/"


async def install_the_stores(site: Site) -> None:
    values = site.write_values("storage.yaml", example("storage"))
    site.create("secret generic", "threefold-storage-tls", "tls.crt", "tls.key")
    await site.guide.to("kubectl rollout status")
    for name in STORES[:2]:
        site.plane.install(name, values, "--set=storage.createBucket=acme-dr")
    site.stores = [site.play_store(name) for name in STORES]
    for pod in site.stores:
        pod.wait_until_ready()
    site.plane.report_ready("s3-threefold-storage-0", "10.1.0.1")

    await site.guide.to("kubectl create secret generic threefold ")
    for _ in Polls("pod without --bucket", every=0.5):
        if "--bucket" not in str(site.plane.pods("app.kubernetes.io/instance=s3")):
            break
    site.stores[2] = site.play_store("s3")
    site.stores[2].wait_until_ready()
    assert "threefold_storage_free_bytes" in site.stores[2].get(9783, "/metrics")[1]


async def install_the_servers(site: Site) -> None:
    values = example("cloudnative-pg")
    own = values["settings"]["store"][2]
    for name, store in zip(STORES, values["settings"]["store"], strict=True):
        store |= {"url": own["url"], "ca_file": own["ca_file"], "endpoint": f"https://{name}:9101", "provider": name}
    values["settings"]["catch_up"] = example("patroni")["settings"]["catch_up"]
    site.write_values("values.yaml", values)
    site.create("secret generic", "threefold-catch-up", text=f"token={site.token}")
    site.create("secret generic", "threefold-catch-up-tls", "tls.crt", "tls.key")
    site.create("secret generic", "crm-ca", "ca.crt", "ca.key")
    site.create("configmap", "company-ca", "ca.crt")
    site.create("secret generic", "threefold-role", text=f"password={site.password}")

    await site.guide.to("kubectl exec")
    site.servers = [site.play_server(number) for number in (0, 1)]


async def let_commits_wait(site: Site) -> None:
    site.wait_for_state("unprotected")
    site.finish_job("first-snapshot")
    site.database.let_commits_wait()
    site.wait_for_state("protected")
    site.commit()
    site.guide.words["kubectl exec crm-threefold-protect-0 --"] = f"podman exec {site.servers[0].container}"
    await site.guide.repeat()
    await site.guide.rest()


def both_servers_are_healthy_and_restricted(site: Site) -> None:
    leader, waiting = site.wait_for_state("protected")
    assert [pod.get(9780, "/readyz")[0] for pod in (leader, waiting)] == [200, 503]
    assert leader.passes_probes()
    assert waiting.passes_probes()
    limits = podman("exec", leader.container, "sh", "-c", "cat /proc/self/status; grep ' / ' /proc/mounts; ls -R /mnt")
    for expected in ("Uid:\t10001", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1", " ro,"):
        assert expected in limits
    assert "ca.key" not in limits


def the_jobs_succeed(site: Site) -> None:
    for name in ("snapshot", "prune", "scrub", "drill"):
        site.plane.run("kubectl", "create", "job", name, f"--from=cronjob/crm-threefold-{name}")
        site.finish_job(name)
    drills = json.loads(site.outside("threefold", "drill", "list", "--json").splitlines()[-1])
    assert [(each["outcome"], each["machine"]) for each in drills["reports"]] == [("passed", "crm-threefold-drill")]


def the_waiting_server_takes_over(site: Site) -> None:
    leader, waiting = site.wait_for_state("protected")
    podman("pod", "kill", leader.name)
    podman("pod", "rm", "--force", leader.name)
    site.commit()
    number = site.servers.index(leader)
    site.servers[number] = site.play_server(number)
    assert site.wait_for_state("protected")[0] is waiting


def absent_stores_restart_nothing(site: Site) -> None:
    """One server runs through the outage, and one starts during it."""
    leader, waiting = site.wait_for_state("protected")
    podman("stop", *(pod.container for pod in site.stores))
    assert [pod.state["ExitCode"] for pod in site.stores] == [0, 0, 0]
    site.database.sql("SET synchronous_commit = local; CREATE TABLE during_the_outage ()")
    number = site.servers.index(waiting)
    site.servers[number] = site.play_server(number)
    starts = [pod.state["StartedAt"] for pod in site.servers]
    for _ in Polls("both servers' report of the outage", output=lambda: site.servers[number].log, every=1):
        if leader.get(9780, "/readyz")[0] == 503 and "warning" in site.servers[number].log:
            break
    for pod in site.servers:
        assert pod.passes_probes(), pod.log

    podman("start", *(pod.container for pod in site.stores))
    site.commit()
    site.wait_for_state("protected")
    assert [pod.state["StartedAt"] for pod in site.servers] == starts


def the_hook_reaches_the_servers(site: Site) -> None:
    """The primary fails. Its replica, whose host has no keys, runs the command of Patroni's hook."""
    site.commit()
    podman("exec", site.database.container, "pg_ctl", "-D", PRIMARY, "-m", "immediate", "stop")
    servers = [f"--server=https://{name}:8096" for name in HOOK_NAMES]
    hook = [
        "threefold",
        "catch-up",
        f"--data-dir={REPLICA}",
        *servers,
        "--ca-file=/certificates/ca.crt",
        "--force",
        "--json",
    ]
    token = f"--env=THREEFOLD_CATCH_UP_TOKEN={site.token}"
    output = podman("exec", token, site.database.container, *hook, "--dsn=user=postgres", "--timeout=2m")
    assert json.loads(output.splitlines()[-1])["outcome"] == "caught_up"


def a_recovery_has_every_commit(site: Site) -> None:
    """Of the database's cluster, nothing is left."""
    podman("rm", "--force", "--time=0", site.database.container)
    podman("pod", "rm", "--force", "--time=0", *(pod.name for pod in site.servers))
    script = f"""
        threefold recover --into /tmp/crm --start --port 5432 --production
        {PROGRAMS}/psql -h 127.0.0.1 -U threefold -d postgres -Atc 'SELECT count(*) FROM orders'
    """
    output = site.outside("sh", "-ec", script, PGPASSWORD=site.password)
    check_invariant(output.split()[-1] == str(site.confirmed), f"confirmed commits are lost: {output}")
