"""The units under a real systemd, in a container that boots Debian."""

from __future__ import annotations

import ipaddress
import json
import shlex
from collections.abc import Iterator

import pytest

from tests.support.containers.images import systemd_image
from tests.support.containers.machine import mounted_threefold
from tests.support.containers.network import DATABASE, PASSWORD, Network, Shop, network
from tests.support.containers.podman import attempt, podman
from tests.support.waiting import Polls

pytestmark = [pytest.mark.slow, pytest.mark.podman]
SERVERS = [f"threefold-{role}@shop" for role in ("protect", "files", "stores")]
JOBS = [f"threefold-{role}@shop" for role in ("snapshot", "prune", "scrub", "drill")]
# Step 1 and 2 of the how-to. The folder /opt/threefold is the image's.
_SET_UP = f"""
ln -s /opt/threefold/bin/threefold /usr/local/bin/threefold
useradd --system --user-group --home-dir /var/lib/threefold --shell /usr/sbin/nologin threefold
export PGPASSWORD={PASSWORD}
mkdir /etc/threefold
threefold init /etc/threefold/shop --database {DATABASE} --files uploads=/srv/uploads
ln -s shop/threefold.toml /etc/threefold/shop.toml
systemd-run --unit=once --setenv=PGPASSWORD threefold up /etc/threefold/shop --admin postgres
"""


class Host:
    def __init__(self, net: Network, shop: Shop, installation: str) -> None:
        self.name, self.shop = f"{net.name}_host", shop
        mounts = [f"--volume={installation}/opt/threefold:/opt/threefold:ro", f"--volume={shop.files}:/srv/uploads"]
        mounts += [f"--volume={installation}/usr/lib/locale:/usr/lib/locale:ro"]  # a drill needs the database's locale
        # Without SYS_ADMIN, systemd would leave out the units' mount namespaces.
        rights = ["--cap-add=SYS_ADMIN,DAC_READ_SEARCH", "--systemd=always"]
        subnet = json.loads(podman("network", "inspect", net.default))[0]["subnets"][0]["subnet"]
        place = [f"--network={net.default}", f"--ip={ipaddress.ip_network(subnet)[100]}"]  # also after a boot
        podman("run", "--detach", f"--name={self.name}", *place, *rights, *mounts, systemd_image())
        self.wait_for_boot()

    def sh(self, script: str) -> str:
        return podman("exec", self.name, "sh", "-ec", script, timeout=1200)

    def journal(self, unit: str = "*") -> str:
        return attempt("exec", self.name, "journalctl", "--no-pager", "--all", "--unit", unit).stdout

    def show(self, unit: str, name: str) -> str:
        return self.sh(f"systemctl show --value --property {name} {unit}")

    def wait_for(self, script: str, unit: str = "*") -> None:
        for _ in Polls(script, 900, lambda: self.journal(unit), every=2):
            if attempt("exec", self.name, "sh", "-ec", script).returncode == 0:
                return

    def wait_for_boot(self) -> None:
        self.wait_for("systemctl is-active multi-user.target")

    def wait_for_journal(self, unit: str, text: str) -> None:
        self.wait_for(f"journalctl --all --unit {unit} | grep -F {shlex.quote(text)}", unit)

    def signal_until_replaced(self, unit: str, signal: str) -> None:
        pid = self.show(unit, "MainPID")
        self.sh(f"kill -{signal} {pid}")
        self.wait_for(f"[ $(systemctl show --value -p MainPID {unit}) != {pid} ]; systemctl is-active {unit}", unit)


@pytest.fixture
def host() -> Iterator[Host]:
    """A host with the installed services."""
    with mounted_threefold() as installation, network() as net:
        host = Host(net, Shop(net, 18), installation)
        try:
            host.sh(_SET_UP)
            host.wait_for_journal("once", "Threefold is running")
            host.sh("systemctl stop once")
            host.sh("cd /etc/threefold/shop; chown -R threefold: keys secrets storage run log up.lock")
            host.sh("chown -R threefold: /var/lib/threefold")  # the console of `up` has created it
            print(host.sh("threefold service install shop"))
            yield host
        finally:
            print(host.journal()[-12000:])


def _check_user_and_read_only_file_system(host: Host) -> None:
    host.shop.order()
    assert host.shop.sql("SHOW synchronous_standby_names") == [("FIRST 2 (threefold, threefold_files)",)]
    for unit in SERVERS:
        pid = host.show(unit, "MainPID")
        assert host.sh(f"stat -c %U /proc/{pid}/") == "threefold"
        assert host.sh(f"grep ' / ' /proc/{pid}/mounts").split()[3].startswith("ro,")


def _check_restarts(host: Host) -> None:
    for unit in (*SERVERS, SERVERS[0]):  # a second restart is delayed
        host.signal_until_replaced(unit, "KILL")
        host.shop.order()


def _check_watchdog(host: Host) -> None:
    hung, *others = SERVERS
    before = [host.show(unit, "MainPID") for unit in others]
    host.signal_until_replaced(hung, "STOP")
    assert "Watchdog timeout" in host.journal(hung)
    host.shop.order()
    assert [host.show(unit, "MainPID") for unit in others] == before


def _check_boot_and_missed_jobs(host: Host) -> None:
    host.sh("touch --date='70 days ago' /var/lib/systemd/timers/stamp-threefold-*")
    podman("restart", "--time=120", host.name)
    host.wait_for_boot()
    host.shop.order()
    for unit in JOBS:  # each would start within hours
        folder = f"/etc/systemd/system/{unit}.timer.d"
        host.sh(f"mkdir {folder}; printf '[Timer]\\nRandomizedDelaySec=0\\n' > {folder}/now.conf")
        host.sh("systemctl daemon-reload")
        host.wait_for(f"journalctl --unit {unit} | grep -E '{unit}.service: (Deactivated|Failed)'", unit)
        assert host.show(unit, "Result") == "success", host.journal(unit)
    drills = json.loads(host.sh("threefold drill list --system shop --json").splitlines()[-1])["reports"]
    assert [each["outcome"] for each in drills] == ["passed"]


def _check_uninstall(host: Host) -> None:
    print(host.sh("threefold service uninstall --all"))
    assert host.sh("systemctl list-units --all --no-legend 'threefold-*'") == ""
    assert host.sh("find /etc/systemd -name '*threefold*' ! -name '*.timer.d'") == ""
    assert host.sh("ps -u threefold -o args= || true") == ""
    host.sh("cd /etc/threefold/shop; test -s threefold.toml; test -d keys; test -d storage/S1")


def test_the_services_from_their_installation_to_their_removal(host: Host) -> None:
    _check_user_and_read_only_file_system(host)
    _check_restarts(host)
    _check_watchdog(host)
    _check_boot_and_missed_jobs(host)
    _check_uninstall(host)
