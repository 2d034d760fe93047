"""The chart in a real control plane: admission, placement, evictions and endpoints. No pod runs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.kubernetes import ControlPlane, Object, control_plane, example
from tests.support.service.command import threefold
from tests.support.waiting import Polls
from threefold.host.process_table import JOBS

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as started:
        started.add_node("first")
        yield started


def servers_of(release: str) -> str:
    return f"app.kubernetes.io/instance={release},app.kubernetes.io/component=protect"


def test_the_namespace_refuses_a_pod_that_may_run_as_root(plane: ControlPlane) -> None:
    plane.install("probe", example("storage"))
    (pod,) = plane.pods("app.kubernetes.io/instance=probe")
    pod["spec"]["securityContext"] |= {"runAsNonRoot": False}
    response = plane.client.post(plane.path("pods"), json={"metadata": {"name": "root"}, "spec": pod["spec"]})
    assert response.status_code == 403
    assert 'violates PodSecurity "restricted' in response.json()["message"]


@pytest.mark.parametrize(("name", "release"), [("patroni", "9." + "a" * 51), ("cloudnative-pg", "shop")])
def test_each_pod_is_admitted(plane: ControlPlane, name: str, release: str) -> None:
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    values = example(name) | {
        "storage": example("storage")["storage"] | {"storageClass": "fast", "nodeSelector": {"disk": "ssd"}},
        "jobs": {
            "timeZone": "Etc/UTC",
            "drill": {"workVolume": {"ephemeral": {"volumeClaimTemplate": {"spec": claim}}}},
        },
        "tolerations": [{"key": "dr", "operator": "Exists"}],
        "podLabels": {"team": "data"},
        "podAnnotations": {"note": "1"},
        "env": [{"name": "TZ", "value": "UTC"}],
    }
    plane.install(release, values)
    selector = f"app.kubernetes.io/instance={release}"
    for each in plane.get("cronjobs", "batch", labelSelector=selector)["items"]:
        job = each["metadata"]["name"]
        plane.run("kubectl", "create", "job", job, f"--from=cronjob/{job}")

    pods = plane.pods(selector, 3 + len(JOBS))

    assert len({pod["spec"]["hostname"] for pod in pods}) == len(pods)
    assert all(pod["spec"]["containers"][0]["securityContext"]["readOnlyRootFilesystem"] for pod in pods)


def test_the_servers_are_spread_reachable_and_never_evicted_together(plane: ControlPlane) -> None:
    plane.install("crm", example("patroni"))

    def nodes() -> set[str | None]:
        return {pod["spec"].get("nodeName") for pod in plane.pods(servers_of("crm"), 2)}

    for _ in Polls("pod that waits for a node", output=plane.events):
        assert nodes() != {"first"}
        waiting = plane.get("pods", labelSelector=servers_of("crm"), fieldSelector="spec.nodeName=")["items"]
        if "anti-affinity rules" in str([pod["status"] for pod in waiting]):
            break
    plane.add_node("second")
    for _ in Polls("pod on each node", output=plane.events):
        if nodes() == {"first", "second"}:
            break

    for number in (0, 1):
        plane.report_ready(f"crm-threefold-protect-{number}", f"10.1.0.{number + 1}")
    expected = {
        "metrics": {("10.1.0.1", 9780), ("10.1.0.2", 9780)},
        "catch-up-0": {("10.1.0.1", 8096)},
        "catch-up-1": {("10.1.0.2", 8096)},
    }
    for _ in Polls("endpoints"):
        if {name: endpoints(plane, f"crm-threefold-{name}") for name in expected} == expected:
            break

    for _ in Polls("disruption budget"):
        if plane.get("poddisruptionbudgets/crm-threefold-protect", "policy")["status"]["currentHealthy"] == 2:
            break
    assert [evict(plane, f"crm-threefold-protect-{number}") for number in (0, 1)] == [201, 429]


def endpoints(plane: ControlPlane, service: str) -> set[tuple[str, int]]:
    slices = plane.get("endpointslices", "discovery.k8s.io", labelSelector=f"kubernetes.io/service-name={service}")
    return {
        (endpoint["addresses"][0], port["port"])
        for each in slices["items"]
        for endpoint in each["endpoints"] or ()
        for port in each["ports"] or ()
    }


def evict(plane: ControlPlane, pod: str) -> int:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    return plane.client.post(plane.path(f"pods/{pod}/eviction"), json=eviction).status_code


def test_prometheus_gets_the_rules_and_all_servers(plane: ControlPlane) -> None:
    for kind in ("PodMonitor", "PrometheusRule"):
        plane.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition(kind))
    plane.run("kubectl", "wait", "--for=condition=Established", "crd", "--all")
    metrics = {"podMonitor": True, "rules": threefold("alerts", "rules").stdout, "labels": {"release": "monitoring"}}
    plane.install("watched", example("patroni") | {"metrics": metrics, "storage": example("storage")["storage"]})

    monitor, rules = (
        plane.get(f"{kind}/watched-threefold-metrics", "monitoring.coreos.com")
        for kind in ("podmonitors", "prometheusrules")
    )

    assert monitor["metadata"]["labels"]["release"] == rules["metadata"]["labels"]["release"] == "monitoring"
    assert "ThreefoldUnprotected" in {rule.get("alert") for group in rules["spec"]["groups"] for rule in group["rules"]}
    plane.pods(",".join(map("=".join, monitor["spec"]["selector"]["matchLabels"].items())), 3)


def definition(kind: str) -> Object:
    """The Prometheus Operator's kind, without its schema."""
    plural, schema = f"{kind.lower()}s", {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    return {
        "metadata": {"name": f"{plural}.monitoring.coreos.com"},
        "spec": {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
        },
    }
