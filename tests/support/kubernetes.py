"""Helm, and a Kubernetes control plane on loopback. Its nodes have no kubelet."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from tests.support import ROOT, conda
from tests.support.ports import free_port
from tests.support.waiting import HANG_S, Polls, TimedOut

CHART = ROOT / "chart"
NAMESPACE = "dr"
Object = dict[str, Any]

_CONTROLLERS = ("statefulset", "job", "disruption", "serviceaccount", "endpointslice", "garbage-collector")


def require(*programs: str) -> None:
    """Puts the Kubernetes programs on PATH if they are missing. Skips the test without one of the others."""
    if not all(map(shutil.which, programs)):
        os.environ["PATH"] += f"{os.pathsep}{conda.installed(conda.KUBERNETES)}"
    if missing := [name for name in programs if not shutil.which(name)]:
        pytest.skip(f"needs {', '.join(missing)}")


def run(*command: object, config: Path = Path(os.devnull), text: str = "") -> subprocess.CompletedProcess[str]:
    """Runs helm or kubectl. They know only the cluster in ``config``, never the developer's own."""
    require(str(command[0]))
    inherited = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
    return subprocess.run(
        list(map(str, command)),
        env=inherited | {"KUBECONFIG": str(config), "KUBECACHEDIR": str(config.with_suffix(".cache"))},
        input=text,
        capture_output=True,
        text=True,
        timeout=HANG_S,
        check=False,
    )


def example(name: str) -> Object:
    return yaml.safe_load((CHART / f"examples/{name}.yaml").read_text()) | {"image": {"repository": "threefold"}}


def template(values: Object, *options: str, release: str = "crm") -> subprocess.CompletedProcess[str]:
    return run("helm", "template", release, CHART, "--values=-", *options, text=json.dumps(values))


def render(values: Object, *options: str, release: str = "crm") -> dict[str, Object]:
    """The chart's objects, by KIND/NAME."""
    done = template(values, *options, release=release)
    assert done.returncode == 0, done.stderr
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in yaml.safe_load_all(done.stdout) if each}


def write_certificate(folder: Path, *names: str) -> None:
    """Writes ca.crt, and tls.crt with tls.key for these names and 127.0.0.1."""
    new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    alternatives = ",".join(["IP:127.0.0.1", *(f"DNS:{name}" for name in names)])
    signed = f"-CA ca.crt -CAkey ca.key -addext subjectAltName={alternatives} -addext basicConstraints=CA:FALSE"
    for options in (
        f"{new} -subj /CN=authority -out ca.crt -keyout ca.key",
        f"{new} -subj /CN=server -out tls.crt -keyout tls.key {signed}",
    ):
        subprocess.run(["openssl", *options.split()], cwd=folder, capture_output=True, check=True)


class ControlPlane:
    """Made by `control_plane`. All calls work in `NAMESPACE`, which enforces the Pod Security level "restricted"."""

    def __init__(self, config: Path, client: httpx.Client) -> None:
        self.config = config
        self.client = client

    def run(self, *command: object, text: str = "") -> str:
        """A warning fails, because the API server reports a controller's violation of the level only as one."""
        done = run(*command, config=self.config, text=text)
        assert done.returncode == 0, done.stderr
        assert "warning" not in done.stderr.lower(), done.stderr
        return done.stdout

    def install(self, release: str, values: Object, *options: str) -> str:
        return self.run("helm", "upgrade", "--install", release, CHART, "-f-", *options, text=json.dumps(values))

    def path(self, name: str, group: str = "") -> str:
        return f"{f'/apis/{group}/v1' if group else '/api/v1'}/namespaces/{NAMESPACE}/{name}"

    def get(self, name: str, group: str = "", **query: str) -> Object:
        return self.client.get(self.path(name, group), params=query).raise_for_status().json()

    def create(self, path: str, body: Object) -> None:
        response = self.client.post(path, json=body)
        assert response.is_success, response.text

    def pods(self, selector: str, count: int = 1) -> list[Object]:
        """Waits until the controllers have created them, and the API server has admitted them."""
        for _ in Polls(f"{count} pods with {selector}", output=self.events, every=0.5):
            if len(found := self.get("pods", labelSelector=selector)["items"]) == count:
                return found
            assert "forbidden" not in self.events(), self.events()
        raise AssertionError

    def events(self) -> str:
        return "\n".join(each["message"] for each in self.get("events")["items"])

    def add_node(self, name: str) -> None:
        room = {"cpu": "16", "memory": "64Gi", "pods": "100"}
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        self.create("/api/v1/nodes", {"metadata": metadata, "status": {"capacity": room, "allocatable": room}})

    def report_ready(self, pod: str, address: str) -> None:
        """Writes the status that a kubelet would."""
        status = {"phase": "Running", "podIP": address, "conditions": [{"type": "Ready", "status": "True"}]}
        headers = {"Content-Type": "application/merge-patch+json"}
        self.client.patch(self.path(f"pods/{pod}/status"), json={"status": status}, headers=headers).raise_for_status()


@contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    """etcd, the API server, the scheduler and the controllers that create pods."""
    require("helm", "kubectl", "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
    folder.mkdir(exist_ok=True)
    write_certificate(folder)
    port, token = free_port(3), secrets.token_hex(16)
    config = _write_access(folder, port, token)
    with ExitStack() as stack:
        servers = [stack.enter_context(_program(folder, *command)) for command in _servers(port)]
        trust = ssl.create_default_context(cafile=folder / "ca.crt")
        access = {"base_url": f"https://127.0.0.1:{port}", "headers": {"Authorization": f"Bearer {token}"}}
        client = stack.enter_context(httpx.Client(**access, verify=trust, trust_env=False, timeout=HANG_S))
        log = folder / "kube-apiserver.log"
        for _ in Polls("API server", output=log.read_text, raises=TimedOut, every=0.5):
            assert all(each.poll() is None for each in servers), log.read_text()[-3000:]
            if _is_ready(client):
                break
        common = (f"--kubeconfig={config}", "--secure-port=0", "--leader-elect=false")
        controllers = "--controllers=" + ",".join(f"{name}-controller" for name in _CONTROLLERS)
        stack.enter_context(_program(folder, "kube-controller-manager", *common, controllers))
        stack.enter_context(_program(folder, "kube-scheduler", *common))
        plane = ControlPlane(config, client)
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        plane.create("/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        for _ in Polls("service account", raises=TimedOut, every=0.5):
            if plane.get("serviceaccounts")["items"]:
                break
        yield plane


def _is_ready(client: httpx.Client) -> bool:
    try:
        return client.get("/readyz").is_success
    except httpx.TransportError:
        return False


def _write_access(folder: Path, port: int, token: str) -> Path:
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(folder / "ca.crt")}
    access = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": NAMESPACE}}],
        "current-context": "test",
    }
    config = folder / "kubeconfig"
    config.touch(mode=0o600)
    config.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **access}))
    return config


def _servers(port: int) -> Iterator[list[str]]:
    clients, peers = f"http://127.0.0.1:{port + 1}", f"http://127.0.0.1:{port + 2}"
    yield [
        *("etcd", "--data-dir=etcd", f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"),
        *(f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"),
        f"--initial-cluster=default={peers}",
    ]
    yield [
        *("kube-apiserver", f"--etcd-servers={clients}", "--bind-address=127.0.0.1", f"--secure-port={port}"),
        *("--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.0.0.0/24"),
        *("--tls-cert-file=tls.crt", "--tls-private-key-file=tls.key", "--token-auth-file=tokens.csv"),
        *("--service-account-key-file=tls.crt", "--service-account-signing-key-file=tls.key"),
        *("--service-account-issuer=https://127.0.0.1", "--authorization-mode=RBAC"),
        "--disable-admission-plugins=TaintNodesByCondition",  # no kubelet reports that a node is ready
    ]


@contextmanager
def _program(folder: Path, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    with (folder / f"{command[0]}.log").open("wb") as log:
        process = subprocess.Popen(command, cwd=folder, env={"PATH": os.environ["PATH"]}, stdout=log, stderr=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
