"""A program between sshd and OpenSSH's sftp-server, which records the requests and applies faults.

Its argument is a folder. Each request becomes a line of ``requests`` there, such as "fsync /data/log". The file
``fault`` has a regular expression for these lines, and on further lines the action and its arguments.
"""

from __future__ import annotations

import os
import re
import select
import struct
import subprocess
import sys
from pathlib import Path

SERVER = "/usr/lib/openssh/sftp-server"
_NAMES = {3: "open", 4: "close", 5: "read", 6: "write", 8: "fstat", 11: "opendir", 12: "readdir", 13: "remove"}
_NAMES |= {14: "mkdir", 15: "rmdir", 17: "stat", 7: "lstat"}
_HANDLE = 102


def _packet(stream) -> bytes:
    return stream.read(int.from_bytes(stream.read(4)))


def _send(stream, packet: bytes) -> None:
    stream.write(len(packet).to_bytes(4) + packet)
    stream.flush()


def _string(fields: bytes) -> tuple[str, bytes]:
    end = 4 + int.from_bytes(fields[:4])
    return fields[4:end].decode("latin-1"), fields[end:]


def _describe(request: bytes) -> tuple[str, str]:
    """Returns the request's name, and its handle or its last path."""
    subject, rest = _string(request[5:])
    if request[0] in _NAMES:
        return _NAMES[request[0]], subject
    name = subject.partition("@")[0] or "init"
    while rest:
        subject, rest = _string(rest)
    return name, subject


def main(home: Path) -> None:
    server = subprocess.Popen([SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    paths: dict[str, str] = {}
    while request := _packet(sys.stdin.buffer):
        name, subject = _describe(request)
        path = paths.get(subject, subject.removesuffix("/"))
        with (home / "requests").open("a") as log:
            log.write(f"{name} {path}\n")
        fault = (home / "fault").read_text()
        pattern, *action = fault.split("\n")
        match action if re.match(pattern, f"{name} {path}") else []:
            case ["status", code]:
                _send(sys.stdout.buffer, b"\x65" + request[1:5] + struct.pack(">III", int(code), 0, 0))
                continue
            case ["die"]:
                return
            case ["hang"]:
                while (home / "fault").read_text() == fault:
                    select.select([], [], [], 0.01)
            case ["replace"]:
                Path(path).unlink(missing_ok=True)
            case ["shorten"]:
                request = request[:-4] + min(int.from_bytes(request[-4:]), 10_000).to_bytes(4)
            case ["run", command]:
                (home / "fault").write_text("")
                os.system(command)
        _send(server.stdin, request)
        reply = _packet(server.stdout)
        if reply[0] == _HANDLE:
            paths[_string(reply[5:])[0]] = path
        _send(sys.stdout.buffer, reply)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
