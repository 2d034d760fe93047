"""Takes the place of ``python`` for a build: it has fork_server.py run its arguments, and ends as that process does.

It passes on its open files, its signals and its namespaces, or those of the process in LIFE_MACHINE. It imports only
built-in modules, so that it starts in a few milliseconds.
"""

import _signal
import _socket
import marshal
import os
import sys


def main() -> None:
    listed = os.listdir("/proc/self/fd")  # noqa: PTH208
    files = [int(name) for name in listed if os.access(f"/proc/self/fd/{name}", os.F_OK)]
    machine = os.environ.pop("LIFE_MACHINE", "self")
    places = ("ns/net", "ns/uts", "ns/ipc", "ns/pid", "ns/mnt", "cwd")
    passed = files + [os.open(f"/proc/{machine}/{place}", os.O_RDONLY) for place in places]
    server = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    server.connect(f"{sys.argv[0]}.socket")
    rights = b"".join(each.to_bytes(4, sys.byteorder) for each in passed)
    request = marshal.dumps((sys.argv[1:], dict(os.environ), files))
    server.sendmsg([request], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)])
    for number in (_signal.SIGINT, _signal.SIGTERM, _signal.SIGHUP):
        _signal.signal(number, lambda received, _: server.send(bytes([received])))
    for each in passed:
        os.close(each)
    os._exit(int(server.recv(16) or 1))


if __name__ == "__main__":
    main()
