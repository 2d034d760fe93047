"""Creates, starts, promotes and stops a PostgreSQL server as a process of its own.

The server runs in its own session: it outlives this process, and a Ctrl-C in this terminal does not reach it.
``postgres`` is started directly, because pg_ctl returns no process to watch. The rest of pg_ctl is small
(src/bin/pg_ctl/pg_ctl.c) and is implemented here: the state is read from ``postmaster.pid`` (line 8) and from
``global/pg_control`` (the state word at byte 16), and a promotion is a file named ``promote`` and SIGUSR1.

Settings that are passed here go onto the command line, which overrides the files of the data folder: a restored folder
has the primary's port and socket folders in its files.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import psutil

from threefold.kernel.clock import Clock, SystemClock
from threefold.kernel.errors import BadInput, Refused, ThreefoldError, Unavailable
from threefold.postgres.binaries import Binaries, ServerAccount, account
from threefold.postgres.server.pid_file import postmaster_of, read_pid_file
from threefold.postgres.server.stale_locks import remove_if_stale
from threefold.postgres.wal.layout import SEGMENT_BYTES_DEFAULT, check_segment_size

_IN_PRODUCTION: Final = 6  # DBState, src/include/catalog/pg_control.h
_RECOVERING: Final = {2, 4, 5}  # shut down in recovery, in crash recovery, in archive recovery
_STATE_OFFSET: Final = 16
_POLL_S: Final = 0.02
_PROMOTE_POLL_S: Final = 0.004  # commits wait for the end of a promotion
_KILL_ATTEMPTS: Final = 500  # waits of _POLL_S each for killed processes to end
_STOP: Final = {"smart": signal.SIGTERM, "fast": signal.SIGINT, "immediate": signal.SIGQUIT}
_LOG_TAIL_BYTES: Final = 4096
_ENVIRONMENT: Final = ("PATH", "TZ", "TMPDIR", "LD_LIBRARY_PATH", "LD_PRELOAD")


class Server:
    """A data folder and its server. ``host`` is the address that it listens on; "" for the socket only."""

    def __init__(  # noqa: PLR0913 - options with defaults, given by name
        self,
        binaries: Binaries,
        data_dir: Path,
        port: int,
        host: str = "127.0.0.1",
        *,
        socket_dir: Path | None = None,
        run_as: str | None = None,
        settings: Mapping[str, str] | None = None,
        log_file: Path | None = None,
        clock: Clock | None = None,
        from_files: bool = False,
        before_exec: Callable[[], None] | None = None,
    ) -> None:
        """Describe a server, without creating or starting anything.

        With ``from_files``, the port, address and socket folders come from the data folder's files and not from the
        command line. With different values in both places, every reload would log an error. ``before_exec`` runs in
        each new server process before PostgreSQL does, to restrict it.
        """
        self.binaries = binaries
        self.data_dir = data_dir
        self.port = port
        self.host = host
        self.socket_dir = socket_dir
        self.account: ServerAccount = account(run_as)
        self.settings = dict(settings or {})
        self.log_file = log_file or data_dir.with_name(data_dir.name + ".log")
        self._clock = clock or SystemClock()
        self._process: subprocess.Popen[bytes] | None = None
        self._from_files = from_files
        self.before_exec = before_exec
        self.stdin = subprocess.DEVNULL  # of the next start; a restore_command inherits it

    # --- creating ---

    async def initdb(
        self,
        *,
        superuser: str = "postgres",
        password: str | None = None,
        wal_segment_size: int = SEGMENT_BYTES_DEFAULT,
        sync: bool = True,
    ) -> None:
        """Create an empty cluster: UTF-8, sorted by code point (the same on every machine), with data checksums.

        ``password`` is the superuser's. Without it, the superuser cannot log in where scram-sha-256 is required.
        """
        check_segment_size(wal_segment_size)
        if self.data_dir.exists() and any(self.data_dir.iterdir()):
            raise Refused(f"{self.data_dir} is not empty", hint="name an empty folder; nothing was changed")
        self.prepare_folders()
        command: list[str | Path] = [self.binaries.program("initdb"), "-D", self.data_dir, "-U", superuser]
        command += ["--encoding=UTF8", *self._locale(), "--data-checksums", f"--wal-segsize={wal_segment_size >> 20}"]
        command += ["--auth-local=trust", "--auth-host=scram-sha-256", *([] if sync else ["--no-sync"])]
        reading, writing = os.pipe()
        try:
            os.write(writing, f"{password}\n".encode() if password else b"")
            os.close(writing)
            if password:
                # A pipe keeps the password out of the arguments and of the file system.
                command.append(f"--pwfile=/dev/fd/{reading}")
                os.fchown(reading, self.account.uid, self.account.gid)
            process: subprocess.Popen[bytes] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                cwd="/",
                env=self._environment(),
                pass_fds=(reading,),
                umask=0o077,
                **self.account.popen(),
            )
        finally:
            os.close(reading)
        try:
            while process.poll() is None:
                await self._clock.sleep(_POLL_S)
        except BaseException:
            _kill_with_children(process.pid)  # the caller was cancelled: nothing may go on writing into the folder
            process.wait()
            raise
        output = process.stdout.read().decode(errors="replace") if process.stdout else ""
        if process.returncode:
            raise Unavailable(
                f"initdb failed in {self.data_dir}: {output.strip()[-1000:]}", hint=self.why_unreachable()
            )

    def _locale(self) -> list[str]:
        """Return initdb's options for a locale that sorts by code point, for this version of PostgreSQL."""
        if self.binaries.major >= 17:
            return ["--locale=C", "--locale-provider=builtin", "--builtin-locale=C.UTF-8"]
        return ["--locale=C.UTF-8" if sys.platform == "linux" else "--locale=C"]

    def prepare_folders(self) -> None:
        """Create missing folders. As root, make the server's user the owner of the folders and their contents.

        Raises BadInput where that user cannot reach them.
        """
        self.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self.socket_dir is not None and not self.socket_dir.exists():
            self.socket_dir.mkdir(mode=0o755, parents=True)
            if os.geteuid() == 0:
                os.chown(self.socket_dir, self.account.uid, self.account.gid)
        if os.geteuid() == 0:
            chown_tree(self.data_dir, self.account)
            for link in (self.data_dir / "pg_tblspc").glob("*"):
                # A tablespace has its files in PG_{version} folders. Other files there do not belong to PostgreSQL.
                os.chown(link, self.account.uid, self.account.gid)
                for folder in link.glob("PG_*"):
                    chown_tree(folder, self.account)
        reason = self.why_unreachable()
        if reason:
            raise BadInput(f"user {self.account.name} cannot reach {self.data_dir}", hint=reason)

    # --- running ---

    @property
    def addresses(self) -> dict[str, str]:
        """Return the settings that say where the server listens: port, address and socket folder."""
        return {
            "port": str(self.port),
            "listen_addresses": self.host,
            "unix_socket_directories": "" if self.socket_dir is None else str(self.socket_dir),
        }

    def command(self) -> list[str]:
        """Return the command line that starts the server with this object's addresses and settings."""
        settings = {**({} if self._from_files else self.addresses), **self.settings}
        flags = [part for name, value in settings.items() for part in ("-c", f"{name}={value}")]
        return [str(self.binaries.program("postgres")), "-D", str(self.data_dir), *flags]

    def last_command(self) -> list[str]:
        """Return the command line of the server's last start, from postmaster.opts, as ``pg_ctl restart`` uses it.

        Its options may contain the port or the path of the configuration files. Returns `command` before the first
        start.
        """
        try:
            text = (self.data_dir / "postmaster.opts").read_text(errors="surrogateescape")
        except FileNotFoundError:
            return self.command()
        _, *options = text.strip().removesuffix('"').split(' "')
        return [str(self.binaries.program("postgres")), *(option.removesuffix('"') for option in options)]

    async def start(self, wait: bool = True, timeout: float = 60, *, as_before: bool = False) -> None:
        """Start the server, and with ``wait``, wait until it accepts connections, or as a standby until it runs.

        With ``as_before``, it starts with `last_command`. The server's output goes to ``log_file``. Raises Unavailable,
        with the last lines of that log, if the server does not start, and Refused if one is already running.
        """
        if self.pid is not None:
            raise Refused(f"a server is already running on {self.data_dir}", hint=f"its process id is {self.pid}")
        self.prepare_folders()
        remove_if_stale(self.data_dir / "postmaster.pid")
        if self.socket_dir is not None:
            remove_if_stale(self.socket_dir / f".s.PGSQL.{self.port}.lock")
        self.log_file.touch(mode=0o600)  # it contains personal data: key values in errors, whole statements
        with self.log_file.open("ab") as log:
            self._process = subprocess.Popen(
                self.last_command() if as_before else self.command(),
                stdin=self.stdin,
                stdout=log,
                stderr=log,
                cwd="/",
                env=self._environment(),
                start_new_session=True,
                umask=0o077,
                **self.account.popen(self.before_exec),
            )
        if wait:
            await self._until(lambda: self.status() in {"ready", "standby"}, timeout, "started")

    async def shared_memory_bytes(self) -> int:
        """Return how much shared memory the server will allocate at its start, without starting it.

        ``postgres -C`` first does the checks of a start: files, libraries, TLS, limits. Raises BadInput if one fails.
        """
        self.prepare_folders()
        program, *rest = self.command()

        def ask() -> subprocess.CompletedProcess[str]:
            """Run ``postgres -C shared_memory_size`` with the server's settings.

            This blocks, so it runs in a thread.
            """
            return subprocess.run(
                [program, "-C", "shared_memory_size", *rest, "-c", "lc_messages=C", "-c", "log_destination=stderr"],
                env=self._environment(),
                capture_output=True,
                text=True,
                errors="replace",
                check=False,
                cwd="/",
                **self.account.popen(self.before_exec),
            )

        result = await asyncio.to_thread(ask)
        if result.returncode:
            output = "; ".join(line.split("] ", 1)[-1] for line in result.stderr.strip().splitlines()[-3:])
            raise BadInput(
                f"PostgreSQL on this machine does not start with the settings in {self.data_dir}: {output}",
                hint="install what is missing, or change a setting (--set NAME=VALUE), and run the same command again",
                option="--set",
            )
        return int(result.stdout) * 1024 * 1024

    @property
    def exit_code(self) -> int | None:
        """Return the exit code of the process that `start` created, which is negative after a signal.

        Returns None if that process still runs, or there is none.
        """
        return None if self._process is None else self._process.poll()

    @property
    def pid(self) -> int | None:
        """Return the postmaster's process id, even if another process started it, or None if no server runs here."""
        if self._process is not None and self._process.poll() is None:
            return self._process.pid
        running = postmaster_of(self.data_dir)
        return running.pid if running else None

    def status(self) -> str | None:
        """Return the server's state as postmaster.pid reports it, or None if the server is not running.

        The states are ``starting``, ``ready``, ``standby`` (it runs, but accepts no connections yet) and ``stopping``.
        """
        if (pid := self.pid) is None:
            return None
        with suppress(OSError, ValueError):
            if (found := read_pid_file(self.data_dir)).pid == pid and found.status:
                return found.status
        return "starting"

    def ready(self) -> bool:
        """Return whether the server accepts connections."""
        return self.status() == "ready"

    def in_production(self) -> bool:
        """Return whether the control file has the state of a running primary: neither in recovery nor shut down."""
        return self._state() == _IN_PRODUCTION

    def recovering(self) -> bool:
        """Return whether the control file says that the server is in recovery, or was at the end of its last run."""
        return self._state() in _RECOVERING

    def _state(self) -> int:
        """Read the cluster's state (PostgreSQL's DBState) from the control file. Returns 0 if there is no such file."""
        try:
            with (self.data_dir / "global" / "pg_control").open("rb") as file:
                return int.from_bytes(file.read(_STATE_OFFSET + 4)[_STATE_OFFSET:], "little")
        except FileNotFoundError:
            return 0

    async def stop(self, mode: Literal["smart", "fast", "immediate"] = "fast", timeout: float = 60) -> None:
        """Stop the server and wait for its end. Does nothing where none runs."""
        pid = self.pid
        if pid is None:
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, _STOP[mode])
        await self._until(lambda: self.pid is None, timeout, "stopped", may_end=True)

    def kill(self) -> None:
        """Simulate a crash: SIGKILL to the postmaster and all its child processes."""
        pid = self.pid
        if pid is None:
            return
        _kill_with_children(pid)
        if self._process is not None:
            self._process.wait(timeout=10)

    async def promote(self, timeout: float = 60) -> None:
        """Promote a standby; returns once it takes writes."""
        pid = self.pid
        if pid is None:
            raise Unavailable(f"cannot promote the server on {self.data_dir}: it is not running")
        if self.in_production():
            return
        trigger = self.data_dir / "promote"
        trigger.touch()
        if os.geteuid() == 0:
            os.chown(trigger, self.account.uid, self.account.gid)
        os.kill(pid, signal.SIGUSR1)
        await self._until(
            lambda: self.in_production() and self.ready(), timeout, "was promoted", poll_s=_PROMOTE_POLL_S
        )

    def reload(self) -> None:
        """Make the server read its configuration files again."""
        pid = self.pid
        if pid is not None:
            os.kill(pid, signal.SIGHUP)

    # --- helpers ---

    async def _until(
        self, done: Callable[[], bool], timeout: float, verb: str, *, may_end: bool = False, poll_s: float = _POLL_S
    ) -> None:
        """Poll until ``done`` is true. Raises Unavailable, with the server's last log lines, after ``timeout``.

        It also raises if the server ends, unless ``may_end`` is true. ``verb`` names the awaited event in the message,
        such as "started".
        """
        until = self._clock.monotonic() + timeout
        while not done():
            if not may_end and self.pid is None:
                raise self._failed(f"the server on {self.data_dir} ended before it {verb}")
            if self._clock.monotonic() > until:
                raise self._failed(f"the server on {self.data_dir} has not {verb} within {timeout:g} s")
            await self._clock.sleep(poll_s)

    def _failed(self, what: str) -> ThreefoldError:
        """Build the error that says ``what`` went wrong, with the last lines of the server's log."""
        return Unavailable(f"{what}: {self.log_tail() or 'its log is empty'}", hint=f"its log: {self.log_file}")

    def log_tail(self) -> str:
        """Return the last errors and hints in the server's newest log file, which may be the logging collector's."""
        newest = max(self._log_files(), key=lambda path: path.stat().st_mtime_ns, default=self.log_file)
        try:
            with newest.open("rb") as file:
                file.seek(max(0, file.seek(0, os.SEEK_END) - _LOG_TAIL_BYTES))
                lines = file.read().decode(errors="replace").splitlines()
        except OSError:
            return ""
        errors = [line for line in lines if "FATAL" in line or "PANIC" in line or "HINT" in line or "DETAIL" in line]
        return "; ".join((errors or lines)[-4:])

    def _log_files(self) -> list[Path]:
        """Return the server's log files that exist: `log_file`, and the current files of the logging collector.

        Each line of ``current_logfiles`` is a format and a path.
        """
        try:
            lines = (self.data_dir / "current_logfiles").read_text(errors="surrogateescape").splitlines()
        except OSError:
            lines = []
        named = (self.data_dir / line.partition(" ")[2] for line in lines)
        return [path for path in (self.log_file, *named) if path.is_file()]

    def _environment(self) -> dict[str, str]:
        """Return the environment for PostgreSQL's programs: only the variables that they need, and English messages.

        PG* variables would change their behaviour. A superuser of the database can read the environment, so it must not
        contain Threefold's passphrase or the access keys of the stores.
        """
        kept = {name: os.environ[name] for name in _ENVIRONMENT if name in os.environ}
        return {**kept, "LC_ALL": "C", "HOME": "/"}

    def why_unreachable(self) -> str:
        """Return a hint that names the first parent of the data folder that the server's user cannot enter.

        Returns "" if there is no such folder, or if this process is not root and so is that user itself.
        """
        if os.geteuid() != 0:
            return ""
        for folder in reversed(self.data_dir.resolve().parents):
            found = folder.stat()
            bit = 0o100 if found.st_uid == self.account.uid else 0o010 if found.st_gid == self.account.gid else 0o001
            if not found.st_mode & bit:
                return f"{folder} has no execute permission for others: chmod o+x it, or choose another data folder"
        return ""


def _kill_with_children(pid: int) -> None:
    """Kill a process and all its descendants, and wait for their end."""
    with contextlib.suppress(psutil.NoSuchProcess):
        parent = psutil.Process(pid)
        parent.suspend()  # so that it cannot start another child
        processes = [parent, *parent.children(recursive=True)]
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        _wait_for_end(processes, _KILL_ATTEMPTS)


def _wait_for_end(processes: list[psutil.Process], attempts: int) -> None:
    """Wait until the processes have ended. A zombie counts as ended: it has no open files and no memory."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            while attempts > 0 and process.status() != psutil.STATUS_ZOMBIE:
                attempts -= 1
                with contextlib.suppress(psutil.TimeoutExpired):
                    process.wait(_POLL_S)


def chown_tree(tree: Path, owner: ServerAccount) -> None:
    """Give a folder and everything in it to ``owner``, like ``chown -R``: links change, but not their targets."""
    os.chown(tree, owner.uid, owner.gid)
    for folder, folders, files in os.walk(tree):
        for name in (*folders, *files):
            os.lchown(os.path.join(folder, name), owner.uid, owner.gid)  # noqa: PTH118 - thousands of files
