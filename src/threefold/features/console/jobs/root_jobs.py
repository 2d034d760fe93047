"""The service that runs, as root, those jobs of an unprivileged console that start PostgreSQL as its own user.

Its unit runs ``python -m MODULE USER --config FILE``. USER sends the runner's arguments, with the job's log and lock,
and the connection becomes the runner's standard input. The runner does not trust the job (`ROOT_COMMANDS`).
"""

import os
import shutil
import socket
import sys
from contextlib import suppress
from pathlib import Path

from threefold.features.console.jobs.job_record import ONLY_CONFIG, RUNNER
from threefold.host.systemd.notify_socket import NotifySocket
from threefold.kernel.process.child_process import python_command, start_child


def serve(address: Path, user: str, config: str) -> None:
    """Start a runner for each connection, until a signal ends the process. Running jobs then go on."""
    supervisor = NotifySocket()
    address.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(str(address))
    address.chmod(0o600)
    shutil.chown(address, user)
    listener.listen()
    listener.settimeout(supervisor.interval_s)
    while True:
        supervisor.send(b"READY=1\nWATCHDOG=1")
        with suppress(TimeoutError, ValueError), listener.accept()[0] as connection:
            request, (log, lock), _, _ = socket.recv_fds(connection, 8192, 2)
            command = python_command(RUNNER, *os.fsdecode(request).split("\0"), flags=["-P"])
            streams = {"stdin": connection, "stdout": log, "stderr": log, "pass_fds": [lock]}
            start_child(command, env={**os.environ, ONLY_CONFIG: config}, start_new_session=True, **streams)
            os.close(log)
            os.close(lock)


if __name__ == "__main__":
    serve(Path(os.environ["RUNTIME_DIRECTORY"], "socket"), sys.argv[1], sys.argv[3])
