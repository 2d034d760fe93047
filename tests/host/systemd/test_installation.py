"""Follows the how-to in a clean Debian, with a wheel and with a git URL: services, dashboard and the main job work."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.docs.guide import missing, why_not_run
from tests.support.docs.pages import commands
from tests.support.ports import free_port
from tests.support.postgres.cluster import PASSWORD, SUPERUSER
from tests.support.service.clean_root import CleanRoot, clean_root, running
from tests.support.service.command import write_certificate, write_secret
from tests.support.service.host import http_get
from tests.support.sites.protect_process import Site, site, until
from threefold.host.systemd.units import values_of
from threefold.host.up.supervised_child import accepts_connections

PAGE = "docs/howto/run-as-a-service.md"
UNITS = "/etc/systemd/system"


class Administrator:
    """systemd does not run in the root directory, so `start` runs a unit's command as the unit's user."""

    def __init__(self, root: CleanRoot, words: dict[str, str], stack: ExitStack) -> None:
        self.root, self._words, self._stack = root, words, stack
        self.left = [command for command in commands(PAGE) if not why_not_run(command)]
        assert self.left.pop(0).text == "threefold service install ./dr"  # tests/system/containers/test_unattended.py

    def follow(self, last: str) -> str:
        """Run the page's commands up to the one that begins with ``last``. Returns its output."""
        while True:
            command = self.left.pop(0)
            text = command.text
            for word, replacement in self._words.items():
                text = text.replace(word, replacement)
            output = self.root.run(text)
            assert not missing(command.output, output), f"{command}\nsays:\n{output[-3000:]}"
            if text.startswith(last):
                return output

    def start(self, unit: str) -> Path:
        """Returns its log."""
        assert (self.root / f"{UNITS}/multi-user.target.wants/{unit}.service").is_symlink()
        text = (self.root / f"{UNITS}/{unit}.service").read_text()
        program, *arguments = values_of(text, "ExecStart")
        command = self.root.command(
            [program.lstrip(":"), *arguments],
            dict(each.split("=", 1) for each in values_of(text, "Environment")),
            user=values_of(text, "User")[0],
            mounts=[(str(self.root / path[1:]), path[1:], "rw") for path in values_of(text, "ReadWritePaths")],
            read_only=True,
        )
        log = self.root.path.with_name(f"{unit}.log")
        self._stack.enter_context(running(command, log))
        return log


def _package(kind: str, root: CleanRoot) -> str:
    """pip's argument for the committed source. The root directory has no compiler: only the wheel has compiled code."""
    clone = root / "/srv/repository"
    # A new repository, because pip's partial clone of a shallow one can start thousands of git processes.
    clone.mkdir()
    commit = "git -c user.name=test -c user.email=test@localhost commit -qm source"
    script = f'git -C "$0" archive HEAD | tar -x; git init -q; git add .; {commit}; git config uploadpack.allowFilter 1'
    subprocess.run(["sh", "-ec", script, ROOT], cwd=clone, check=True)
    if kind == "git":
        return "git+file:///srv/repository"
    build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation"]
    subprocess.run([*build, "--wheel-dir", root / "/srv", clone], check=True)
    return "/srv/threefold-*.whl"


def _enter_settings(root: CleanRoot, here: Site, crm_port: int) -> None:
    dsn = f"host=127.0.0.1 port={here.primary.server.port} user={SUPERUSER} dbname=postgres"
    crm = f'[crm]\ndsn = "{dsn}"\npassword = "env:PRIMARY_PASSWORD"\nlisten = "127.0.0.1:{crm_port}"\n'
    text = here.configure(more=f'{crm}public_url = "http://localhost:{crm_port}"\n').read_text()
    text = text.replace("file:master", "file:keys/master").replace('"env:', '"file:secrets/')
    (root / "/etc/threefold/crm/threefold.toml").write_text(text)
    for name, value in here.environment().items():
        write_secret(root / f"/etc/threefold/crm/secrets/{name}", value)


async def _check_main_job(admin: Administrator, here: Site) -> None:
    await until(lambda: "OK" in admin.root.run("threefold status --system crm --check || true"), "protection")
    assert "protected" in admin.follow("threefold status")
    await here.primary.sql("CREATE TABLE kept AS SELECT 'after the snapshot' AS note")
    here.destroy_primary()
    here.stores["S1"].kill()
    port = free_port()
    dsn = f"host=127.0.0.1 port={port} user={SUPERUSER} dbname=postgres"
    query = f"import psycopg; print(psycopg.connect({dsn!r}).execute('TABLE kept').fetchall())"
    recover = f"runuser -u threefold -- threefold recover --system crm --into ~threefold/copy --start --port {port}"
    output = admin.root.run(f"{recover}; /opt/threefold/bin/python -c {shlex.quote(query)}", PGPASSWORD=PASSWORD)
    assert "[('after the snapshot',)]" in output


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["wheel", "git"])
async def test_an_installation_outside_the_checkout_works(kind: str) -> None:
    with clean_root() as root, ExitStack() as stack:
        root.run("apt-get update; apt-get install -y --no-install-recommends ca-certificates git python3-venv systemd")
        storage, crm_port = f"127.0.0.1:{free_port()}", free_port()
        admin = Administrator(root, {"install .": f"install {_package(kind, root)}", "0.0.0.0:9101": storage}, stack)
        admin.follow("threefold init")
        shutil.rmtree(root / "/srv/repository")
        assert json.loads(root.run("threefold alerts dashboard"))["panels"]
        assert "alert: " in root.run("threefold alerts rules")

        async with site() as here:
            _enter_settings(root, here, crm_port)
            assert "threefold-snapshot@crm.timer" in admin.follow("threefold service list")
            root.run(f"systemd-analyze verify {UNITS}/threefold-*")
            log = admin.start("threefold-protect@crm")
            await until(lambda: "[info] streaming" in log.read_text(), "stream", output=log.read_text)
            log = admin.start("threefold-crm@crm")
            await until(lambda: bool(http_get(f"http://localhost:{crm_port}/healthz")), "CRM", output=log.read_text)
            assert "127.0.0.1:" in root.run("runuser -u nobody -- cat /var/lib/threefold-metrics/protect-crm.json")
            admin.follow("threefold snapshot")
            await _check_main_job(admin, here)
        stack.close()

        assert "removed    threefold-protect@crm.service" in admin.follow("threefold service install --all")
        write_certificate(root / "/etc/threefold")
        write_secret(root / "/etc/threefold/s1.keys", f"id {'s' * 32}")
        root.run("chown threefold: /etc/threefold/s1.*")
        admin.follow("threefold service install-storage")
        log = admin.start("threefold-storage@s1")
        await until(accepts_connections(storage), "storage server", output=log.read_text)
        admin.follow("threefold service uninstall")
        assert {path.name for path in (root / UNITS).rglob("threefold-*")} == {"threefold-storage@s1.service"}
        assert not list((root / "/var/lib/threefold-metrics").glob("*-crm.json"))
        assert (root / "/etc/threefold/crm/keys/master.key").exists()
        assert not admin.left

        storage_options = "--data /srv/s2 --credentials /etc/threefold/s1.keys --user s2"
        output = root.run(f"threefold service install-storage s2 {storage_options} 2>&1 || id s2")
        assert "hint: chown s2: /etc/threefold/s1.keys\nuid=" in output
