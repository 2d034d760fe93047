"""The commands of threefold-sftp for a person, on a server with accounts, processes and a small disk of its own."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import asyncssh
import pytest

from tests.support import conda
from tests.support.storage.sftp_servers import SftpServer, can_mount
from tests.support.waiting import HANG_S, Polls, until
from threefold.kernel.clock import SystemClock
from threefold.storage.stores.confirm import Stored
from threefold.storage.stores.object_version import version_as_of
from threefold.storage.stores.reserve import create_from_reserve, keep_reserves
from threefold.storage.stores.sftp import sftp_program
from threefold.storage.stores.sftp.admin import declare_empty
from threefold.storage.stores.sftp.kept import KeptVersions, keeping_of_server
from threefold.storage.stores.store import CreateResult, Full, Unknown, list_keys

pytestmark = pytest.mark.slow
CLOCK = SystemClock()


class Rented:
    """An sshd in namespaces of its own. The machine's accounts and processes are out of its reach."""

    def __init__(self, server: SftpServer, python: Path) -> None:
        self.server = server
        self.python = python
        self.pid = server.processes()[1].pid
        assert Path(f"/proc/{self.pid}/ns/pid").readlink() != Path("/proc/self/ns/pid").readlink()
        self._settings = (server.home / "sshd_config").read_text()
        self.key = Path(f"{server.key_file}.pub").read_text().strip()
        self.config = replace(server.unmarked(""), url=f"sftp://dr@{server.host}:{server.port}/~/dr/shop")

    def run(self, *command: str | Path, status: int = 0) -> str:
        entered = ["nsenter", "--target", str(self.pid), "--mount", "--pid", *command]
        done = subprocess.run(entered, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    def shell(self, script: str) -> str:
        return self.run("sh", "-ec", script)

    def install(self, *arguments: str, status: int = 0) -> str:
        return self.program("install", *arguments, status=status)

    def program(self, *arguments: str, status: int = 0) -> str:
        return self.run(self.python, sftp_program.__file__, *arguments, status=status)

    def add_plain_user(self) -> None:
        self.shell(f"""useradd --create-home --shell /bin/bash --password '*' dr; mkdir /home/dr/.ssh
            echo 'from="127.0.0.1,::1",environment="A=b c" {self.key}' > /home/dr/.ssh/authorized_keys
            chown -R dr: /home/dr""")

    def configure(self, lines: str) -> None:
        """Puts these lines after sshd's first settings, in place of its AllowUsers, and reloads it."""
        (self.server.home / "sshd_config").write_text(re.sub("AllowUsers.*", "", self._settings) + f"\n{lines}\n")
        starts = self.server.log.count("Server listening")
        os.kill(self.pid, signal.SIGHUP)
        for _ in Polls("the reload of sshd"):
            if self.server.log.count("Server listening") > starts:
                return

    def connect(self):
        options = {"username": "dr", "known_hosts": None, "config": None, "agent_path": None}
        return asyncssh.connect(self.server.host, self.server.port, client_keys=[self.server.key_file], **options)


@pytest.fixture
def rented(start, tmp_path: Path) -> Rented:
    if not can_mount():
        pytest.skip("needs root, to give the server accounts of its own")
    python = conda.installed(conda.OLDEST_PYTHON) / "python"
    script = f"""
        cp -a /etc {tmp_path}/etc
        mount --bind {tmp_path}/etc /etc
        rm -f /etc/ssh/ssh_host_*
        for settings in "$@"; do :; done  # sshd's last argument
        ln -sf "$settings" /etc/ssh/sshd_config
        for folder in /run /var/log /var/mail /usr/local/bin; do mount -t tmpfs -o mode=755 tmpfs $folder; done
        mount -t tmpfs -o mode=755,size=12m tmpfs /home
        mkdir /run/sshd /run/bin /run/bin-work
        mount -t overlay -o lowerdir=/usr/bin,upperdir=/run/bin,workdir=/run/bin-work bin /usr/bin
        exec "$@"
    """
    wrapper = ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-ec", script, "sh"]
    settings = "AllowUsers dr\nStrictModes yes\nAuthorizedKeysFile .ssh/authorized_keys .ssh/authorized_keys2"
    return Rented(start(wrapper=wrapper, settings=settings), python)


async def test_one_command_prepares_a_server_and_the_key_gets_no_shell(rented: Rented) -> None:
    rented.shell(f"cp {rented.server.home}/host.pub /etc/ssh/ssh_host_ed25519_key.pub")
    said = rented.install("dr", "--key", rented.key, "--keep", "30d")
    assert f"256 {rented.server.host_key.split()[1]} " in said
    assert "warning" not in said
    assert await declare_empty(rented.config)
    keeping = await keeping_of_server(rented.config, CLOCK)
    assert (keeping.keeps, keeping.period, keeping.expires) == (True, timedelta(days=30), True)
    async with rented.connect() as ssh:
        done = await ssh.run("echo shell", input="echo shell\n")
    assert (done.stdout, "may only use SFTP" in done.stderr) == ("", True)
    assert rented.shell("stat -c %U /home/dr/.ssh /home/dr/.ssh/* /usr/local/bin/*").split() == ["root"] * 3

    assert "stores:   dr/shop\nperiod:   30 days\n" in rented.shell("PATH=/sbin:/usr/bin threefold-sftp status dr")
    for command, expires in (("hold", False), ("resume", True)):
        rented.program(command, "dr")
        assert (await keeping_of_server(rented.config, CLOCK)).expires is expires

    rented.shell("echo older > /usr/local/bin/threefold-sftp; echo dr:secret | chpasswd")
    assert "warning: dr has a password" in rented.install("dr")
    assert await keeping_of_server(rented.config, CLOCK) == keeping

    new_key = asyncssh.generate_private_key("ssh-ed25519")
    async with rented.connect() as stolen:
        assert "Nothing expires" in rented.install("dr", "--key", new_key.export_public_key().decode(), "--hold")
        await asyncio.wait_for(stolen.wait_closed(), HANG_S)
    with pytest.raises(asyncssh.PermissionDenied):
        await rented.connect()
    renewed = replace(rented.config, secret_access_key=new_key.export_private_key().decode())
    rented.install("dr")
    assert await keeping_of_server(renewed, CLOCK) == replace(keeping, expires=False)


async def _has_session(rented: Rented) -> bool:
    """Whether the key gets threefold-sftp, in a new connection."""
    with suppress(asyncssh.Error):
        async with rented.connect() as ssh:
            return "may only use SFTP" in (await ssh.run("true", input="no packet")).stderr
    return False


async def test_install_names_each_setting_of_sshd_that_defeats_it(rented: Rented) -> None:
    rented.install("dr", "--key", rented.key)
    for harmless in ("AllowUsers ann d?@127.0.0.1", "DenyUsers dr@203.0.113.*", "Match User ann\nForceCommand true"):
        rented.configure(harmless)
        assert "warning" not in rented.install("dr")
        assert await _has_session(rented)

    refusing = ["AllowUsers ann", "DenyUsers d*", "AllowGroups sudo", "DenyGroups dr", "PubkeyAuthentication no"]
    for line in [*refusing, "AuthenticationMethods publickey,publickey"]:
        rented.configure(line)
        assert f"warning: sshd refuses the keys of dr because of {line.split()[0]}\n" in rented.install("dr")
        assert not await _has_session(rented)

    for line in ("ForceCommand internal-sftp", "ChrootDirectory /run", "AuthorizedKeysFile /etc/ssh/keys/%u"):
        rented.configure(f"Match Group dr\n{line}")
        said = rented.install("dr", status=1)
        assert (f"hint: remove {line.split()[0]} for dr" in said, "is kept for" in said) == (True, False)
        assert line in rented.shell(re.search("sudo (grep.*)", said)[1])
        assert not await _has_session(rented)
    rented.install("dr", "--key", f"{rented.key} revoking", "--hold", status=1)
    assert "revoking" in rented.shell("cat /home/dr/.ssh/authorized_keys")
    assert "the expiry is stopped" in rented.program("status", "dr")

    rented.shell("touch /etc/ssh/dr.keys")
    for line in ("AuthorizedKeysFile %h/.ssh/authorized_keys /etc/ssh/%u.keys", "TrustedUserCAKeys /etc/ssh/dr.keys"):
        rented.configure(f"Match User dr\n{line}")
        assert f"warning: {line.split()[0]} can admit other keys" in rented.install("dr")
    rented.shell("rm /etc/ssh/sshd_config")
    assert "warning: it is unknown whether sshd applies" in rented.install("dr")


async def test_the_user_does_not_expire(rented: Rented) -> None:
    rented.shell("echo PASS_MAX_DAYS 365 >> /etc/login.defs; echo EXPIRE=2001-01-01 >> /etc/default/useradd")
    rented.shell("printf 'account required pam_unix.so\\nsession required pam_permit.so\\n' > /etc/pam.d/sshd")
    rented._settings = rented._settings.replace("UsePAM no", "UsePAM yes")
    rented.configure("")
    rented.install("dr", "--key", rented.key)
    rented.shell("chage --lastday 2001-01-01 dr")
    assert await _has_session(rented)
    rented.shell("chage --maxdays 365 dr")  # as version 1 has left it
    assert not await _has_session(rented)
    rented.install("dr")
    assert await _has_session(rented)


async def test_install_chooses_a_python_that_the_user_can_run(rented: Rented) -> None:
    rented.shell(f"""mkdir -m 700 /run/python; mkdir /run/python/3.9
        mount --bind {rented.python.parents[1]} /run/python/3.9
        rm /usr/bin/python3; ln -s false /usr/bin/python3""")
    rented.python = Path("/run/python/3.9/bin/python")
    assert "error: dr can run no Python 3.9" in rented.install("dr", "--key", rented.key, status=1)
    rented.shell("chmod 755 /run/python")
    rented.install("dr", "--key", rented.key)
    assert await _has_session(rented)
    assert "period:   14 days" in rented.run("threefold-sftp", "status", "dr")


async def test_the_hint_updates_an_earlier_copy(rented: Rented, tmp_path: Path) -> None:
    rented.install("dr", "--key", rented.key)
    rented.shell("sed -i 's/^VERSION = [0-9]*/VERSION = 1/' /usr/local/bin/threefold-sftp")
    earlier = await keeping_of_server(rented.config, CLOCK)
    assert (earlier.keeps, "needs an update" in earlier.why) == (True, True)
    here, there = re.fullmatch("run `(.*)`, copy that file to .*, and run `sudo (.*)` there", earlier.hint).groups()
    subprocess.run(["sh", "-c", f"{Path(sys.executable).parent}/{here}"], cwd=tmp_path, check=True)
    rented.shell(f"cd {tmp_path}; {there}")
    assert await keeping_of_server(rented.config, CLOCK) == replace(earlier, why="", hint="")


async def test_an_existing_store_is_converted_while_it_is_written(rented: Rented, connect) -> None:
    rented.add_plain_user()
    assert await declare_empty(rented.config)
    store = connect(rented.config)
    stored: list[str] = []

    async def write() -> None:
        for number in itertools.count():
            async for _ in Polls("a create"):
                if not isinstance(await store.create(f"log/1/{number:05}", b"x"), Unknown):
                    break
            stored.append(f"log/1/{number:05}")

    writer = asyncio.create_task(write())
    await until(lambda: len(stored) > 5, "creates")
    assert (await keeping_of_server(rented.config, CLOCK)).keeps is False
    await asyncio.to_thread(rented.install, "dr")
    goal = len(stored) + 5
    await until(lambda: len(stored) > goal, "creates through the program")
    writer.cancel()
    assert (await keeping_of_server(rented.config, CLOCK)).keeps
    assert f'/home/dr",from="127.0.0.1,::1" {rented.key}\n' in rented.shell("cat /home/dr/.ssh/authorized_keys")

    assert await store.delete(stored) is None
    versions = KeptVersions(replace(rented.config, log_timeout=HANG_S), CLOCK)
    assert {history[0].key for history in await versions.histories() if history[-1].is_marker} == set(stored)
    await versions.close()


async def test_room_is_freed_after_an_attack_and_the_earlier_view_stays_whole(rented: Rented, connect) -> None:
    install = ("dr", "--key", rented.key, "--folder", "/home/disk")
    rented.shell(rented.install(*install, status=1).partition("hint: sudo ")[2])
    rented.install(*install)
    await declare_empty(rented.config)
    store = connect(rented.config)
    before = {"format": b"live", "log/1/1": b"small", "log/1/2": b"other", "packs/1": os.urandom(600_000)}
    for key, body in before.items():
        await store.create(key, body)
    await keep_reserves({"S1": store})

    attack = datetime.now(UTC)
    await store.create("log/1/3", bytes(400_000))
    await store.create("wal/1/1", bytes(1 << 20))
    late_packs = {"files/packs/set/1": b"small", "packs/2": bytes(600_000)}
    for key, body in late_packs.items():
        await store.create(key, body)
    assert await store.delete(["log/1/1", "log/1/3", "log/1/2", "packs/1", "wal/1/1", *late_packs]) is None
    await store.create("log/1/1", b"forged")
    assert await declare_empty(replace(rented.config, url=f"{rented.config.url}-2"))
    rented.shell("head -c 1M /dev/zero > /home/disk/dr/shop/.threefold/.tmp-1")
    for size in (100_000, 1):
        for number in itertools.count():
            if (refusal := await store.create(f"junk/{size}/{number}", bytes(size))) is not CreateResult.CREATED:
                break
    assert refusal == Full("S1 has a full disk")
    assert "Nothing expires" in rented.program("hold", "dr")
    assert await create_from_reserve(store, "prune/1", b"x", refusal) == Stored()
    rented.shell("cat /dev/zero > /home/disk/dr/shop/.threefold/.tmp-2 || true")

    versions = KeptVersions(replace(rented.config, log_timeout=HANG_S), CLOCK)
    listed_before = await versions.histories()
    free = ("free", "dr", "--arrived-after", attack.isoformat())
    assert "shop-2: the whole store" in rented.program(*free, "--with-new-stores", status=1)
    assert "shop-2: a newer store, which stays" in rented.program(*free, status=1)
    assert await versions.histories() == listed_before
    assert "0.6 MB of packs from the next 15 minutes stay" in rented.program(*free, "--yes")
    assert await list_keys(store, "") - {f"probe/reserve/{number}" for number in range(8)} == {"format"}
    assert rented.shell("cd /home/disk/dr; ls -A shop/.threefold; ls -A shop-2/.threefold").split() == ["marker"] * 2
    assert [history[0].key for history in await versions.histories()] == sorted(before | late_packs)
    for histories in (listed_before, await versions.histories()):
        shown = filter(None, (version_as_of(history, attack) for history in histories))
        assert {each.key: await versions.read(each) for each in shown} == before | late_packs
    rented.program(*free, "--with-late-packs", "--with-new-stores", "--yes")
    assert rented.shell("ls /home/disk/dr").split() == ["shop"]
    assert [history[0].key for history in await versions.histories()] == list(before)
    assert (await versions.status()).kept_bytes < 700_000
    await versions.close()


def test_the_settings_and_the_history_outlast_an_edit_of_the_keys(rented: Rented) -> None:
    rented.install("dr", "--key", rented.key)
    rented.shell("install -d -o dr /home/disk")
    rented.install("dr", "--keep", "30d", "--folder", "/home/disk")
    before = json.loads(rented.program("status", "dr", "--json"))
    for edit in ("rm -r /home/dr/.ssh", f"echo {rented.key} > /home/dr/.ssh/authorized_keys"):
        rented.shell(edit)
        rented.program("hold", "dr")
        rented.install("dr", "--key", rented.key)
        assert "--keep 30d --folder /home/disk" in rented.shell("cat /home/dr/.ssh/authorized_keys")
        assert json.loads(rented.program("status", "dr", "--json"))["complete_since"] == before["complete_since"]


def test_a_stolen_key_is_replaced_on_a_full_disk(rented: Rented) -> None:
    rented.install("dr", "--key", f"{rented.key} stolen")
    rented.shell("""cp -a /usr/local/bin /home; mount --bind /home/bin /usr/local/bin
        cp -a /etc/threefold-sftp /home; mount --bind /home/threefold-sftp /etc/threefold-sftp
        cat /dev/zero > /home/junk || true""")
    rented.install("dr", "--key", f"{rented.key} new")
    (line,) = rented.shell("cat /home/dr/.ssh/authorized_keys").splitlines()
    assert line.startswith("restrict,command=")
    assert line.endswith(f"{rented.key} new")


def test_room_is_freed_by_age(rented: Rented) -> None:
    rented.install("dr", "--key", rented.key)
    script = """if True:
        import os, time
        from sftp_program import *
        become(account("dr"))
        kept, real = Kept(Tree("/home/dr"), 0), time.time_ns
        for days in (5, 1):
            time.time_ns = lambda: real() - days * 24 * HOUR
            open(f"/home/dr/{days}", "w").close()
            kept.remove((), [str(days)])
            with kept.lock() as state:
                kept.save({**state, "elapsed": state["elapsed"] + HOUR, "since": 0, "now": real(), "set_backs": []})
    """
    rented.run("env", f"PYTHONPATH={Path(sftp_program.__file__).parent}", rented.python, "-Bc", script)
    rented.program("free", "dr", "--older-than", "3d", "--yes")
    status = json.loads(rented.program("status", "dr", "--json"))
    assert (status["kept_files"], round((status["now"] - status["complete_since"]) / 86400e9)) == (1, 5)


def test_root_follows_no_link_of_the_user(rented: Rented) -> None:
    rented.add_plain_user()
    rented.shell("""mkdir -p /run/secret/7; echo mine > /run/secret/file; cd /home/dr; mv .ssh keys
        ln -s /run/secret .ssh; ln -s /run/secret elsewhere""")
    untouched = rented.shell("ls -lR /run/secret")
    assert "is a symbolic link" in rented.install("dr", "--key", rented.key, status=1)
    rented.shell("""cd /home/dr; rm .ssh; mv keys .ssh
        for name in authorized_keys .authorized_keys.new; do ln -sf /run/secret/file .ssh/$name; done""")
    assert "is not a folder of dr" in rented.install(
        "dr", "--key", rented.key, "--folder=/home/dr/elsewhere/7/a", status=1
    )
    rented.install("dr", "--key", rented.key)
    rented.shell("""cd /home/dr; mkdir -p shop/.threefold; touch shop/.threefold/marker; chown -R dr: shop
        ln -s /run/secret shop/log; ln -s /run/secret .kept/3""")
    rented.program("free", "dr", "--arrived-after", "2001-01-01T00:00:00Z", "--yes")
    assert rented.shell("ls -lR /run/secret") == untouched


def test_a_wrong_command_says_what_to_do(rented: Rented) -> None:
    for arguments, message in (
        (("install", "root", "--key", rented.key), "root cannot be the user"),
        (("install", "dr"), "user dr not found\nhint: sudo python3 threefold-sftp install dr --key"),
        (("install", "dr", "--key", "key.pub"), "invalid public key"),
        (("install", "dr", "--key", rented.key, "--keep", "0d"), "invalid period"),
        (("install", "dr", "--key", rented.key, "--folder", "/run"), "/run is not a folder of dr"),
        (("install", "dr", "--key", f"{' '.join(rented.key.split()[:2])}\n{rented.key}"), "invalid public key"),
        (("status", "dr"), "not installed for dr"),
    ):
        assert message in rented.program(*arguments, status=1)
    install = (rented.python, sftp_program.__file__, "install", "dr", "--key", rented.key)
    assert "would lose the shell" in rented.run("env", "SUDO_USER=dr", *install, status=1)
    as_login = 'printf %s "$(id -u dr)" > /proc/self/loginuid; exec "$@"'
    assert "would lose the shell" in rented.run("sh", "-ec", as_login, "sh", *install, status=1)
    rented.shell("groupadd --force wheel; gpasswd --add dr wheel")
    assert "would lose the shell" in rented.run(*install, status=1)
    rented.shell("gpasswd --delete dr wheel")
    rented.shell("mkdir /home/dr/disk; mount -t tmpfs tmpfs /home/dr/disk; mkdir /home/dr/disk/.threefold")
    rented.shell("touch /home/dr/disk/.threefold/marker")
    assert "is on another disk" in rented.run(*install, status=1)
