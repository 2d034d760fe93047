"""The commands of README.md and docs/howto/leave.md on a machine with systemd, which then suffers all our faults."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.containers.images import threefold_image
from tests.support.containers.machine import INSTALL, USER, Machine, machine, readme_with_pip
from tests.support.containers.network import address_of, log, wait_for_log
from tests.support.containers.podman import podman
from tests.support.containers.stores import KEYS, Stores
from tests.support.docs.guide import missing
from tests.support.docs.pages import commands
from tests.support.invariant import check_invariant
from tests.support.waiting import Polls

pytestmark = [pytest.mark.slow, pytest.mark.podman]
MAX_COMMIT_S = 15  # with max_wait = "10s"
GUARD, PROTECT, FILES, CONSOLE, WATCH = (
    f"threefold-{role}@crm" for role in ("guard", "protect", "files", "console", "watch")
)
_WEBHOOK = """
import http.server
class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["content-length"])).decode(), flush=True)
        self.send_response(204)
        self.end_headers()
    def log_message(self, *_): pass
server = http.server.HTTPServer(("", 8000), Hook)
print("listening", flush=True)
server.serve_forever()
"""
_UP_ON_A_TERMINAL = """
import os, pty, sys
def read(terminal):
    if b"[Y/n]" in (data := os.read(terminal, 65536)):
        os.write(terminal, b"y\\n")
    return data
os.dup2(os.pipe()[0], 0)
sys.exit(os.waitstatus_to_exitcode(pty.spawn(["threefold", "up", "crm"], read)))
"""


class Site:
    """A machine, and the stores and the webhook elsewhere. ``left``: the commands of the manual that have not run."""

    def __init__(self, here: Machine, max_wait: str) -> None:
        self.here = here
        self._stores, self._hook = Stores(here.net), f"{here.net.name}_hook"
        options = [f"--name={self._hook}", f"--network={here.net.default}", "--entrypoint=python3"]
        podman("run", "--detach", *options, threefold_image(), "-c", _WEBHOOK)
        wait_for_log(self._hook, "listening")
        hook = f"http://{address_of(self._hook)}:8000"
        words = {
            "--max-wait 30s": f"--max-wait {max_wait} --alert-webhook {hook}/hooks/dr",  # there is no terminal to ask
            "/var/lib/postgresql/": "/srv/",
            **self._stores.for_readme,
        }
        # This machine keeps its settings, so it needs only the last two steps of a recovery.
        steps = [each.text.removeprefix("sudo ") for each in commands("docs/howto/recover-step-by-step.md")[-2:]]
        texts = [*readme_with_pip()[:3], *steps]
        self.left = [re.sub("|".join(words), lambda found: words[found[0]], text) for text in texts]

    def follow_readme(self) -> str:
        """Run the commands up to the next `threefold up`, and return its output."""
        while True:
            text = self.left.pop(0)
            print(output := self.here.user(text, KEYS))
            if text.startswith("threefold up"):
                return output

    @contextmanager
    def stores_cut_off(self) -> Iterator[None]:
        podman("pause", self._stores.container)
        try:
            yield
        finally:
            podman("unpause", self._stores.container)

    def alerts(self) -> list[str]:
        return log(self._hook).splitlines()

    def set_up_and_reboot(self) -> None:
        report = self.follow_readme()
        assert "The services run as alice, and start at each boot" in report
        assert "threefold drill run" in report
        self.here.reboot()
        self.here.order()
        self.here.wait_until_protected()
        assert "fault_began" not in "".join(self.alerts()), "a set-up and a reboot are no faults"
        assert self.here.root(f"stat -c %U /proc/{self.here.pid(PROTECT)}/") == USER
        setup = self.here.result("threefold up dr")["setup"]
        assert {each["key"] for each in setup if each["done"]} == {"reboot", "alerts"}

    def destroy_and_recover(self) -> None:
        self.here.wait_until_protected()
        self.here.root("systemctl kill -s KILL postgresql; systemctl disable --now postgresql")
        self.here.wait_for("journalctl --since -30s -u threefold-files@crm | grep waiting")
        self.here.root("rm -r /var/lib/postgresql/data /srv/uploads/* /tmp/.s.PGSQL.*")
        assert "systemd already runs" in self.follow_readme()
        self.here.check_ledger()
        for _ in Polls("protection", every=2):  # the state may be "degraded": the agent has seen a mass deletion
            if self.here.result("threefold status")["protected"]:
                break


@pytest.fixture
def here() -> Iterator[Machine]:
    with machine() as made:
        yield made
        print(made.journal()[-12000:])


def _kill(here: Machine, unit: str) -> None:
    here.root(f"kill -KILL {(pid := here.pid(unit))}")
    here.wait_until_replaced(unit, pid)


@contextmanager
def _frozen(here: Machine, unit: str) -> Iterator[None]:
    here.root(f"kill -STOP {(pid := here.pid(unit))}")
    yield
    here.root(f"kill -CONT {pid} || true")  # the watchdog may have ended it


def _until_a_commit_waits(here: Machine, seconds: int) -> None:
    query = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND now() - query_start > %s * interval '1 s'"
    for _ in Polls("a commit that waits", every=1):
        if here.sql(query, seconds):
            return


def test_with_a_limit_work_goes_on_loudly_and_nothing_is_lost(here: Machine) -> None:
    site = Site(here, "10s")
    site.set_up_and_reboot()
    here.commit_s.clear()
    with here.uploading():
        before = len(site.alerts())
        with site.stores_cut_off():
            _until_a_commit_waits(here, 2)
            here.progress()
            for _ in Polls("an alert", output=here.journal, every=1):
                if any("unprotected" in each for each in site.alerts()[before:]):
                    break
        for unit in (PROTECT, FILES, CONSOLE, WATCH, GUARD):
            here.wait_until_protected()
            _kill(here, unit)
            here.progress()
            here.wait_until_protected()
            with _frozen(here, unit):
                here.progress()
        here.root(f"kill -STOP {(pid := here.pid(GUARD))}")
        here.wait_until_replaced(GUARD, pid)
    assert max(here.commit_s) < MAX_COMMIT_S
    print(f"the longest commits: {sorted(here.commit_s)[-5:]}")
    site.destroy_and_recover()


def test_with_forever_nothing_is_confirmed_without_two_stores(here: Machine) -> None:
    site = Site(here, "forever")
    site.set_up_and_reboot()
    alerts = len(site.alerts())
    with here.uploading():
        here.user("threefold service restart dr")
        here.progress()
        assert "fault_began" not in "".join(site.alerts()[alerts:]), "a restart is no fault"
        with site.stores_cut_off():
            _until_a_commit_waits(here, 2)
            confirmed = len(here.confirmed)
            for unit in (PROTECT, FILES, CONSOLE, WATCH, GUARD):
                _kill(here, unit)
            _until_a_commit_waits(here, 20)
            check_invariant(len(here.confirmed) == confirmed, "a commit was confirmed without the stores")
        for unit in (PROTECT, FILES):
            here.progress()
            with _frozen(here, unit):
                _until_a_commit_waits(here, 12)
    site.destroy_and_recover()


def test_services_take_over_from_up_and_leaving_removes_them(here: Machine) -> None:
    """With local stores, which move one at a time, and for a folder in which root has run `up`."""
    here.user(f"{INSTALL}threefold init dr --database postgresql://crm@localhost/crm --files /srv/uploads")
    rules = here.root("cat /var/lib/postgresql/data/pg_hba.conf")
    here.root(f"systemd-run --unit=terminal /home/{USER}/.venv/bin/threefold up /home/{USER}/dr --admin postgres")
    here.wait_for("journalctl -u terminal | grep 'threefold service install'")
    with here.uploading():
        print(output := here.user("sudo ~/.venv/bin/threefold service install ./dr --verbose"))
        assert "moving store S3 to its service" in output
        assert "The services run as threefold" in output
        assert not missing(commands("docs/howto/run-as-a-service.md")[0].output, output)
        here.wait_for("journalctl -u terminal | grep 'The services take over'")
        pids = [here.pid(unit) for unit in (PROTECT, FILES)]
        here.user("threefold service restart ./dr")
        assert not {here.pid(unit) for unit in (PROTECT, FILES)} & set(pids)
        assert "Started threefold-protect-bridge@crm" in here.root("journalctl -u threefold-protect-bridge@crm")
        assert "bridge" not in here.user("threefold service list")
        assert "nothing was stopped" in here.user("threefold down dr")

    (leave,) = commands("docs/howto/leave.md")
    for _ in range(2):
        print(here.user(f"sudo ~/.venv/bin/{leave.text}"))
    here.order()
    assert here.root("find /etc/systemd -name '*threefold*'; pgrep -af 'm [t]hreefold' || true") == ""
    assert here.sql("SELECT 1 FROM pg_replication_slots UNION SELECT 2 FROM pg_roles WHERE rolname = 'threefold'") == []
    assert here.root("cat /var/lib/postgresql/data/pg_hba.conf") == rules


def test_the_included_crm_survives_a_reboot(here: Machine) -> None:
    """Here `up` offers the services on a terminal."""
    print(here.user(f"{INSTALL}threefold init crm --port 8100; python3 -c {shlex.quote(_UP_ON_A_TERMINAL)}"))
    here.reboot()
    here.wait_for("systemctl is-active threefold-up@crm")
    here.wait_until_protected()
    assert "/join#" not in here.journal()
    assert "systemd already runs" in here.user("threefold up crm")
    removed = json.loads(here.user("threefold down crm --release --json").splitlines()[-1])["removed"]
    assert "threefold-up@crm.service" in removed
    assert here.root(f"pgrep -a -u {USER} || true") == ""


def test_the_services_feed_an_emergency_desk_after_a_reboot(here: Machine) -> None:
    """One machine runs both. Its mail server does not exist, which keeps nothing from starting."""
    url, at_site = "http://localhost:8100", "--config dr/threefold.toml"
    mail = "--administrator a@example.com --company Acme --sender b@example.com --smtp-server 127.0.0.1:25"
    desk = '\n[desk]\nevery = "5s"\ncustomers = "SELECT file AS id, file AS name, NULL AS email FROM orders"'
    assert "/join#" in here.user(f"{INSTALL}threefold init desk --desk {url} {mail}; threefold up desk --service")
    here.user("threefold init dr --database postgresql://crm@localhost/crm; threefold up dr --admin postgres --service")
    here.user(f"echo {shlex.quote(desk)} >> dr/threefold.toml")
    here.user(f"DESK_KEY=$(cat desk/secrets/desk.key) threefold desk connect {url} --admin postgres {at_site}")
    here.reboot()
    here.order()
    changed_at = float(here.root("date +%s"))
    for _ in Polls("a scheduled feed", 600, here.journal, every=2):
        if json.loads(here.user("cat desk/crm/desk.json"))["fed_at"] > changed_at + 20:
            break
    assert "nothing has changed" in here.user(f"threefold desk feed {at_site}")
    assert "/join#" not in here.journal()
