"""A recovered production server on Debian with systemd: its unit, a reboot, and the package's own cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.containers.images import new_machine_image
from tests.support.containers.machine import INSTALL, Debian, mounted_threefold
from tests.support.containers.network import network

pytestmark = [pytest.mark.slow, pytest.mark.podman]
UNIT, MAIN = "postgresql@15-shop.service", "/var/lib/postgresql/15/main"
OWN_UNIT, CONFIG = "postgresql-shop.service", "/etc/postgresql/15/shop"
_ENTER = "export PATH=/opt/own/.venv/bin:$PATH; cd /srv; "
_PROTECT = f"""
apt-get install -y postgresql-15; pg_ctlcluster 15 main stop || true
(export HOME=/opt/own; mkdir $HOME; {INSTALL})
pg_createcluster 15 old --port 5432 --locale C.UTF-8 --pgoption work_mem=7MB -- --no-sync
echo 'host all guest 10.1.2.3/32 reject' >> /etc/postgresql/15/old/pg_hba.conf; pg_ctlcluster 15 old start
install -d -o postgres /srv/space
runuser -u postgres -- psql -v ON_ERROR_STOP=1 -c "CREATE ROLE shop LOGIN PASSWORD 'x'" -c 'CREATE DATABASE shop' \\
    -c "CREATE TABLESPACE space LOCATION '/srv/space'" -c 'CREATE TABLE orders TABLESPACE space AS SELECT 42'
PGPASSWORD=x threefold init dr --database postgresql://shop@localhost/shop --max-wait forever
threefold up dr --admin postgres --service
pg_dropcluster --stop 15 old
"""
_STATE = """SELECT current_setting('work_mem'), (TABLE orders), datcollate,
(SELECT count(*) FROM pg_hba_file_rules WHERE address = '10.1.2.3') FROM pg_database WHERE datname = 'shop'"""
# Opens the preview of the console's recovery, and presses its button.
_PRESS = """threefold console --config dr/threefold.toml --link --json > links; python3 - <<'END'
import html, json, re, urllib.parse, urllib.request
url = json.load(open("links"))["operator_link"] + "/s/shop/actions/recover-application"
hidden = re.findall('type="hidden" name="(.*?)" value="(.*?)"', urllib.request.urlopen(url).read().decode())
form = {name: html.unescape(value) for name, value in hidden} | {"name": "shop"}
urllib.request.urlopen(url, urllib.parse.urlencode(form).encode())
END"""


class Host(Debian):
    def run(self, script: str) -> str:
        return self.root(_ENTER + script)

    def recover(self, into: str, *options: str) -> dict[str, Any]:
        command = f"threefold recover --config dr/threefold.toml --into '{into}' --start --json {' '.join(options)}"
        return json.loads(self.run(f"{command} || true").splitlines()[-1])

    def check_database(self, port: int = 5432) -> None:
        """It has the old server's setting, tablespace, locale and access rule."""
        assert (
            self.run(f'runuser -u postgres -- psql -h /run/postgresql -p {port} -Atc "{_STATE}"') == "7MB|42|C.UTF-8|1"
        )

    def check_runs(self, unit: str, folder: str) -> None:
        assert self.pid(unit) == int(self.run(f"head -1 '{folder}/postmaster.pid'"))
        self.check_database()

    def clusters(self) -> list[str]:
        return self.user("pg_lsclusters --no-header | awk '{print $2}'").split()

    def check_apt_restarts(self, unit: str, folder: str) -> None:
        before = self.pid(unit)
        # The image lacks systemd-sysv, and without its link, packages start no service.
        self.run("ln -sf /lib/systemd/systemd /sbin/init; apt-get install -y --reinstall postgresql-15")
        self.wait_until_replaced(unit, before)
        self.check_runs(unit, folder)

    def own_units(self) -> list[str]:
        return self.run("ls /etc/systemd/system | grep '^postgresql.*service$' || true").split()


@pytest.fixture
def host() -> Iterator[Host]:
    """A machine whose protected database is lost."""
    with mounted_threefold() as installation, network() as net:
        made = Host(net, installation, "host", new_machine_image())
        made.run(_PROTECT)
        yield made


def test_systemd_runs_the_recovered_server_now_and_after_a_reboot(host: Host) -> None:
    _pass_the_empty_cluster_and_a_unit_that_fails(host, "/srv/my shop")
    host.run("threefold up dr --admin postgres --service")
    assert "shop 5432 online postgres /srv/my shop" in " ".join(host.user("pg_lsclusters").split())
    host.run("pg_conftool 15 shop set temp_buffers 9MB")
    host.check_apt_restarts(UNIT, "/srv/my shop")
    host.run(f"echo 'host all later 10.3.2.1/32 reject' >> {CONFIG}/pg_hba.conf; pg_ctlcluster 15 shop reload")
    host.reboot()
    host.check_runs(UNIT, "/srv/my shop")
    host.wait_for(_ENTER + "threefold status --config dr/threefold.toml --json | grep '\"protected\": true'")
    stopped = host.run(f"systemctl show --value --property After {UNIT}").split()
    assert {"threefold-protect@shop.service", "threefold-stores-S1@shop.service"} <= set(stopped)

    host.run(f"threefold snapshot; systemctl stop {UNIT}")
    done = host.recover("/srv/my shop", "--production", "--reuse")
    assert (done["boot"]["unit"], done["pid"], host.own_units()) == (UNIT, host.pid(UNIT), [])
    assert done["boot"]["text"].replace("shop", "crm") in (ROOT / "docs/howto/recover-step-by-step.md").read_text()
    host.run(f"systemctl stop {UNIT}; rm -r /srv/my*")
    _recover_into_debians_cluster(host)
    _keep_a_unit_of_its_own(host, _recover_in_the_console(host))
    _upgrade_as_the_manual_says(host)


def _pass_the_empty_cluster_and_a_unit_that_fails(host: Host, folder: str) -> None:
    host.run("pg_ctlcluster 15 main start")
    refusal = host.recover(folder, "--production")
    assert refusal["hint"].startswith("Debian's empty cluster 15/main has this port")
    host.run(f"test ! -e '{folder}'; {refusal['hint'].partition(':  ')[2]}")

    override = f"/etc/systemd/system/{UNIT}.d"
    host.run(f"mkdir {override}; printf '[Service]\\nExecStartPre=/bin/false\\n' > {override}/fail.conf")
    boot = host.recover(folder, "--production")["boot"]
    assert (boot["by"], boot["same_port"], host.clusters()) == (None, [], ["main"])
    host.check_database()

    host.run(f"rm -r {override}; {boot['command']}")
    host.check_runs(UNIT, folder)
    pid = host.pid(UNIT)
    host.run(boot["command"])
    assert (host.pid(UNIT), host.own_units(), host.clusters()) == (pid, [], ["main", "shop"])


def _recover_into_debians_cluster(host: Host) -> None:
    """Its own settings in /etc are the package's defaults."""
    refusal = host.recover(MAIN, "--production")
    host.run(refusal["hint"].partition(":  ")[2])
    assert host.recover(MAIN, "--production")["boot"]["unit"] == "postgresql@15-main.service"
    host.check_apt_restarts("postgresql@15-main", MAIN)
    assert host.run("runuser -u postgres -- psql -Atc 'SHOW temp_buffers'") == "9MB"
    host.run(f"grep 10.3.2.1 {MAIN}/pg_hba.conf")
    assert "online" in host.user("pg_lsclusters")
    host.run("threefold up dr --admin postgres --service")
    host.run("threefold snapshot --config dr/threefold.toml")
    assert host.recover("/srv/copy", "--isolated", "--port=5433")["boot"] is None
    host.check_database(5433)
    host.run("kill -INT $(head -1 /srv/copy/postmaster.pid); pg_ctlcluster 15 main stop")


def _recover_in_the_console(host: Host) -> str:
    folder = "/var/lib/recovered-by-threefold-root/shop"
    host.wait_for(_ENTER + _PRESS)  # the button appears when the DRaaS server has reported the loss
    host.wait_for("grep -q 'install-database' /srv/dr/console/jobs/shop/*/output*")
    pid = host.run(f"head -1 {folder}/postmaster.pid")
    host.run(f"systemctl restart threefold-console@shop; kill -0 {pid}")
    host.check_database()
    result = json.loads(host.run("tail -1 /srv/dr/console/jobs/shop/*/output*"))
    assert [each["unit"] for each in result["boot"]["same_port"]] == ["postgresql@15-main.service"]
    host.run(result["boot"]["command"])
    host.check_apt_restarts(UNIT, folder)  # apt also starts the old cluster, which must not get the port
    return folder


def _upgrade_as_the_manual_says(host: Host) -> None:
    """The new cluster keeps the settings and the rules when the old one is gone."""
    section = (ROOT / "docs/reference/recovery.md").read_text().partition("### Debian's cluster")[2]
    host.run(section.split("```")[1].removeprefix("sh").replace("crm", "shop"))
    # Two clusters of one version cannot share a tablespace.
    host.run("runuser -u postgres -- psql -c 'ALTER TABLE orders SET TABLESPACE pg_default' -c 'DROP TABLESPACE space'")
    host.run("pg_upgradecluster -v 15 --rename newer 15 shop; pg_dropcluster 15 shop; pg_ctlcluster 15 newer restart")
    host.check_database()


def _keep_a_unit_of_its_own(host: Host, folder: str) -> None:
    """Earlier releases installed such a unit on Debian too."""
    install = f"threefold service install-database {folder} 2>&1"
    host.run(f"systemctl stop {UNIT}; rm -r {CONFIG}; systemctl disable postgresql")
    assert "apt does not restart" in host.run(install)
    host.run(f"systemctl enable postgresql; {install}")
    assert (host.own_units(), host.clusters()) == ([OWN_UNIT], ["main"])
    host.check_runs(OWN_UNIT, folder)

    host.run(f"systemctl disable --now {OWN_UNIT}; rm /etc/systemd/system/{OWN_UNIT}; systemctl daemon-reload")
    host.run(install)
    host.check_runs(UNIT, folder)
