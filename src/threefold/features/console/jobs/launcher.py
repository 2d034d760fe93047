"""Starts, lists and cancels the jobs in a console's folder. Each has a runner process, which ends with the console."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

from threefold.features.console.jobs.job_record import (
    CANCEL,
    ID,
    LOG,
    ROOT_COMMANDS,
    RUNNER,
    SETTLE,
    ConsoleJob,
    load_job,
)
from threefold.kernel.disk.file_lock import try_lock
from threefold.kernel.errors import NotFound, Refused, Unavailable
from threefold.kernel.installation import ROOT_JOBS
from threefold.kernel.process.child_process import python_command, start_child


class Jobs:
    """Starts, finds and cancels the console's jobs.

    ``environment`` holds variables that are added for the commands, such as the passphrase.
    """

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self._folder = folder / "jobs"
        self.environment = environment
        self._runners: list[subprocess.Popen[bytes]] = []
        self._root_runners: list[socket.socket] = []  # a runner of root has the other end, which closes at its end

    def folder_of(self, system: str, job_id: str) -> Path:
        """Return the folder that holds a job's files. Raises NotFound for an invalid id."""
        if not ID.fullmatch(job_id):
            raise _not_found()
        return self._system_folder(system) / job_id

    def find(self, system: str, job_id: str) -> ConsoleJob | None:
        job = load_job(self.folder_of(system, job_id))
        return job and self._settled(job)

    def get(self, system: str, job_id: str) -> ConsoleJob:
        """Return the job with this id. Raises NotFound if the system has none."""
        if job := self.find(system, job_id):
            return job
        raise _not_found()

    def of_system(self, system: str) -> list[ConsoleJob]:
        """The newest first."""
        jobs = filter(None, map(load_job, self._system_folder(system).glob("*")))
        return sorted(map(self._settled, jobs), key=lambda job: job.started, reverse=True)

    def running(self, system: str) -> list[ConsoleJob]:
        return [job for job in self.of_system(system) if job.end() is None]

    def has_runners(self) -> bool:
        """Decide whether a job of this console runs."""
        self._forget_ended_runners()
        return bool(self._runners or self._root_runners)

    def start(self, job: ConsoleJob) -> None:
        """Record a job, and start the process that runs it.

        Raises Unavailable if the job cannot be recorded: nothing runs outside the audit trail.
        """
        with self.recording(job) as lock:
            self._start_runner(job, lock)

    @contextmanager
    def recording(self, job: ConsoleJob) -> Iterator[int]:
        """Save the job, and hold its lock. For work inside the console, the caller saves the end before it leaves."""
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            job.folder.mkdir(parents=True, exist_ok=True)
            lock = _lock(job.folder)
        except OSError as error:
            raise Unavailable(f"cannot start the job: {error}", hint="check the disk of [console] folder") from None
        try:
            job.save()
            yield lock
        finally:
            os.close(lock)

    def cancel(self, job: ConsoleJob) -> None:
        """Ask a running job to stop. Raises Refused for a job that cannot be cancelled."""
        if job.runs_to_end or job.link:
            raise Refused("this job cannot be cancelled", hint="wait for its result")
        if job.end() is None:
            (job.folder / CANCEL).touch()

    def settle_all(self) -> None:
        """Clean up after the jobs whose runners were killed."""
        for job in filter(None, map(load_job, self._folder.glob("*/*"))):
            self._settled(job)

    def _settled(self, job: ConsoleJob) -> ConsoleJob:
        self._forget_ended_runners()
        if job.end() is None:
            with suppress(BlockingIOError):  # its runner holds the lock
                lock = _lock(job.folder)
                try:
                    if job.end() is None:
                        self._start_runner(job, lock, SETTLE)
                finally:
                    os.close(lock)
        return job

    def _start_runner(self, job: ConsoleJob, lock: int, *arguments: str) -> None:
        with (job.folder / LOG).open("ab") as log:
            if ROOT_JOBS in os.environ and job.action in ROOT_COMMANDS:
                with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link:
                    if link.connect_ex(os.environ[ROOT_JOBS]) == 0:
                        request = os.fsencode("\0".join((str(job.folder), *arguments)))
                        socket.send_fds(link, [request], [log.fileno(), lock])
                        self._root_runners.append(link.dup())
                        return
                log.write(b"the service threefold-console-jobs does not run\n")
                arguments = (SETTLE,)
            started = start_child(
                python_command(RUNNER, str(job.folder), *arguments),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env={**os.environ, **self.environment},
                pass_fds=[lock],
                start_new_session=True,
            )
        self._runners.append(started)

    def _forget_ended_runners(self) -> None:
        for link in list(self._root_runners):
            with suppress(OSError):  # nothing can be read while the runner lives
                link.recv(1, socket.MSG_DONTWAIT)
                self._root_runners.remove(link)
                link.close()
        for ended in [each for each in self._runners if each.poll() is not None]:
            self._runners.remove(ended)
            if ended.stdin:
                ended.stdin.close()

    def _system_folder(self, system: str) -> Path:
        return self._folder / quote(system, safe="", errors="replace").replace(".", "%2E")


def _lock(folder: Path) -> int:
    """Lock a folder, and return the file descriptor. Raises BlockingIOError if another process has the lock."""
    lock = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if not try_lock(lock):
            raise BlockingIOError(errno.EWOULDBLOCK, "another process holds the lock", str(folder))
    except OSError:
        os.close(lock)
        raise
    return lock


def _not_found() -> NotFound:
    return NotFound("job not found", hint="choose one from the list of jobs")
