"""Runs the stores of a life. Each has a machine, a line and a disk of its own, so that it can fail alone."""

from __future__ import annotations

import os
import shutil
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import asyncssh
import boto3
import psutil
from botocore.config import Config

from tests.support import conda
from tests.support.full_disk import fill
from tests.support.storage.sftp_servers import openssh
from tests.support.storage.store_servers import KeepingMinio, tutorial_bucket
from tests.support.waiting import HANG_S, Polls
from tests.system.life.machine import RESULT, Command, Machine, copy_folder
from threefold.kernel.network.http_client import HttpRequest, NotSent, send_blocking
from threefold.storage.stores.address import StoreConfig

_BUCKET = "shop-dr"
_PORT = 9000
_ADMINISTRATOR = "administrator"
_SYSTEM_FILES = "passwd shadow group ld.so.cache pam.d/sshd"
# The program needs Python, and so no chroot. A password gives the server a user of its own all the same.
_KEEPING = {"keeps": True, "python": "/usr/bin/python3", "password": True, "settings": "PasswordAuthentication no"}
_DISK_BYTES = 4 * 2**30  # a limit; the disk takes only the memory that it uses
_LAST_ROOM_BYTES = 8 * 2**20
_STRAY_BYTES = 2700  # like an entry of the log; a take-over skips objects as small as a seal
_LARGE_OBJECT_BYTES = 1_234_567  # the storage server keeps such an object in a file of its own


class Store(ABC):
    """A store with its machine. Its server accepts the keys that are in ``valid_keys`` at its start."""

    def __init__(self, machine: Machine) -> None:
        self.name = machine.name
        self.machine = machine
        self.valid_keys = ["life"]
        self.folder = "t"  # the end of the store's URL
        self.unreadable: list[str] = []  # the keys of the files that `leave_file` has made unreadable
        self._mount = machine.disk / "disk"
        self._image = machine.disk / "image"
        self._mount.mkdir()
        machine.power_on()
        machine.shell(f"mount -t tmpfs -o size={_DISK_BYTES},mode=755 disk {self._mount}")
        self.disk = machine.seen_inside(self._mount)
        self.data = self.disk / "data"
        self.data.mkdir()

    @property
    def prefix(self) -> str:
        """Where the system's objects are."""
        return f"{self.folder}/shop/"

    @property
    @abstractmethod
    def settings(self) -> dict[str, str | bool]:
        """The store's table in threefold.toml, without its name."""

    @property
    @abstractmethod
    def option(self) -> str:
        """The value of --store."""

    @property
    @abstractmethod
    def credentials(self) -> tuple[str, str]:
        """The values of the variables NAME_KEY and NAME_SECRET, for the newest key."""

    @property
    @abstractmethod
    def secret_files(self) -> dict[str, str]:
        """The content of the store's files in a folder's secrets/, for the newest key."""

    @abstractmethod
    def start(self) -> None:
        """Starts the server, unless it runs."""

    @abstractmethod
    def stop(self) -> None:
        """Stops the server, if it runs."""

    @abstractmethod
    def objects(self) -> set[str]:
        """Lists the keys of the objects, without the system's prefix."""

    @abstractmethod
    def delete(self, keys: Iterable[str]) -> None: ...

    @abstractmethod
    def leave_file(self, key: str, *, readable: bool) -> None:
        """Stores a file that is not Threefold's."""

    def fill(self) -> None:
        """Lets another program take all room on the disk."""
        self._resize(shutil.disk_usage(self.disk).used + _LAST_ROOM_BYTES)
        fill(self.disk)

    def repair(self) -> None:
        """Ends each fault that leaves the data intact."""
        self._resize(_DISK_BYTES)
        (self.disk / "filler").unlink(missing_ok=True)
        self.machine.set_line(connected=True)
        self.start()
        self.delete(self.unreadable)
        self.unreadable.clear()

    def erase(self) -> None:
        self.stop()
        for each in self.data.iterdir():
            shutil.rmtree(each) if each.is_dir() else each.unlink()
        self.repair()

    def take_image(self) -> None:
        with self.machine.frozen():
            copy_folder(self.data, self._image)

    def roll_back(self) -> None:
        self.stop()
        copy_folder(self._image, self.data)
        self.repair()

    def close(self, *, keep_data: bool) -> None:
        self.stop()
        if keep_data:
            copy_folder(self.data, self.machine.disk / "data")
        self.machine.power_off()

    def _resize(self, size: int) -> None:
        self.machine.shell(f"mount -o remount,size={size} {self._mount}")


class SshServer(Store):
    """A rented server with OpenSSH. Its user is not root, so it cannot read every file.

    If it ``keeps``, threefold-sftp is the forced command of its keys.
    """

    def __init__(self, machine: Machine, *, keeps: bool) -> None:
        super().__init__(machine)
        self._private_keys: dict[str, asyncssh.SSHKey] = {}
        self._closing = ExitStack()
        # The server's user exists by a mount on /etc/passwd, which a `useradd` on the host would remove.
        machine.shell(f"mkdir /run/etc; cd /etc; cp -a --parents {_SYSTEM_FILES} /run/etc; mount --bind /run/etc /etc")
        place = {"host": machine.address, "port": 22, "folder": self._mount / "data", "wrapper": machine.enter}
        self._server = self._closing.enter_context(openssh(**(_KEEPING if keeps else {"chroot": True}), **place))
        self.stop()
        self._key_options = b""
        if keeps:
            self._key_options = (self._server.home / "authorized_keys").read_bytes().partition(b"ssh-ed25519")[0]
        owner = self._server.folder.stat()
        os.chown(self.data, owner.st_uid, owner.st_gid)

    @property
    def settings(self) -> dict[str, str | bool]:
        login = {"host_key": self._server.host_key.split()[1], "private_key": f"file:secrets/{self.name}.secret"}
        return {"url": f"{self._server.url}/{self.folder}", **login, "provider": self.machine.address, "at_site": False}

    @property
    def option(self) -> str:
        return "{url}?host_key={host_key}&at_site=false".format(**self.settings)

    @property
    def credentials(self) -> tuple[str, str]:
        return self._private_key(self.valid_keys[-1]).export_private_key().decode(), ""

    @property
    def secret_files(self) -> dict[str, str]:
        return {f"{self.name}.secret": self.credentials[0]}

    def start(self) -> None:
        if self._server.process is None:
            keys = (self._private_key(each).export_public_key() for each in self.valid_keys)
            authorized = b"".join(self._key_options + each for each in keys)
            Path(f"{self._server.key_file}.pub").write_bytes(authorized)
            self._server.start()

    def stop(self) -> None:
        self._server.stop()

    def objects(self) -> set[str]:
        root = self.data / self.prefix
        files = (str(Path(folder, name).relative_to(root)) for folder, _, names in os.walk(root) for name in names)
        return {each for each in files if "/." not in f"/{each}"}  # the marker and unfinished writes are hidden files

    def delete(self, keys: Iterable[str]) -> None:
        for key in keys:
            (self.data / self.prefix / key).unlink(missing_ok=True)

    def leave_file(self, key: str, *, readable: bool) -> None:
        path = self.data / self.prefix / key
        path.write_bytes(b"x" * _STRAY_BYTES)
        path.chmod(0o644 if readable else 0o600)

    def close(self, *, keep_data: bool) -> None:
        (self.machine.disk / "sshd.log").write_text(self._server.log)
        self._closing.close()
        super().close(keep_data=keep_data)

    def use_key(self, private_key: str) -> None:
        """Makes this the newest key, from the next start on."""
        self._private_keys[self.valid_keys[-1]] = asyncssh.import_private_key(private_key)

    def _private_key(self, name: str) -> asyncssh.SSHKey:
        if name not in self._private_keys:
            self._private_keys[name] = asyncssh.generate_private_key("ssh-ed25519")
        return self._private_keys[name]


class Bucket(Store):
    """A bucket of `threefold storage serve`. If it ``charges``, the settings name a provider with prices."""

    def __init__(self, machine: Machine, *, charges: bool) -> None:
        super().__init__(machine)
        self._address = f"{machine.address}:{_PORT}"
        self._charges = charges
        self._server: Command | None = None

    @property
    def settings(self) -> dict[str, str | bool]:
        return {
            "url": f"s3://{_BUCKET}/{self.folder}",
            "endpoint": f"http://{self._address}",
            "access_key_id": f"file:secrets/{self.name}.key",
            "secret_access_key": f"file:secrets/{self.name}.secret",
            "allow_http": True,
            "provider": "aws" if self._charges else self.machine.address,
            "at_site": False,
        }

    @property
    def option(self) -> str:
        terms = "&provider=aws&at_site=false" * self._charges
        return "{url}?endpoint={endpoint}&allow_http=true".format(**self.settings) + terms

    @property
    def credentials(self) -> tuple[str, str]:
        return self.valid_keys[-1], _secret_of(self.valid_keys[-1])

    @property
    def secret_files(self) -> dict[str, str]:
        key, secret = self.credentials
        return {f"{self.name}.key": key, f"{self.name}.secret": secret}

    def start(self, options: str = "", module: str = "threefold") -> None:
        if self._server is not None and self._server.process.poll() is None:
            return
        credentials = self.machine.disk / "keys"
        credentials.touch(0o600)
        credentials.write_text("".join(f"{key} {_secret_of(key)}\n" for key in self.valid_keys))
        words = f"storage serve --data {self._mount}/data --listen {self._address} --bucket {_BUCKET} --allow-http"
        self._server = self.machine.threefold(f"{words} --credentials keys {options}", module)
        if not self._server.prints(RESULT):
            raise self._server.failure()

    def stop(self) -> None:
        if self._server is not None:
            self._server.process.terminate()
            self._server.code()

    def objects(self) -> set[str]:
        with self._client() as client:
            pages = client.get_paginator("list_objects_v2").paginate(Bucket=_BUCKET, Prefix=self.prefix)
            return {each["Key"].removeprefix(self.prefix) for page in pages for each in page.get("Contents", ())}

    def delete(self, keys: Iterable[str]) -> None:
        for key in keys:
            with self._client() as client:
                client.delete_object(Bucket=_BUCKET, Key=self.prefix + key)

    def leave_file(self, key: str, *, readable: bool) -> None:
        """An object becomes unreadable by damage to its file on the server's disk."""
        size = _STRAY_BYTES if readable else _LARGE_OBJECT_BYTES
        with self._client() as client:
            client.put_object(Bucket=_BUCKET, Key=self.prefix + key, Body=b"x" * size)
        if not readable:
            files = [path for path in self.data.glob("objects/*/*") if path.stat().st_size == size]
            assert files, f"{self.name} has no file for {key}"
            for path in files:
                path.write_bytes(bytes(size))

    @property
    def _own_login(self) -> tuple[str, str]:
        """The key with which the life itself reads and changes the bucket."""
        return self.credentials

    @cached_property
    def _session(self) -> boto3.Session:
        return boto3.Session(region_name="us-east-1")

    @contextmanager
    def _client(self) -> Iterator[Any]:
        """Opens a client that connects from the calling thread, which alone is in the store's network."""
        key, secret = self._own_login
        login = {"aws_access_key_id": key, "aws_secret_access_key": secret}
        client = self._session.client("s3", endpoint_url=f"http://{self._address}", config=Config(proxies={}), **login)
        with self.machine.network():
            try:
                yield client
            finally:
                client.close()


class VersionedBucket(Bucket):
    """The tutorial's bucket on MinIO: with versions, the rules that expire them, and keys that can change neither."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine, charges=True)
        key, secret = self._own_login
        config = StoreConfig(self.name, f"s3://{_BUCKET}", access_key_id=key, secret_access_key=secret)
        self._minio = KeepingMinio(config, _PORT, None, config, _BUCKET)

    def start(self) -> None:
        if self._server is not None:
            return
        key, secret = self._own_login
        variables = {"MINIO_ROOT_USER": key, "MINIO_ROOT_PASSWORD": secret, "HOME": "/run"}
        variables |= {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
        words = f"server --quiet --address :{_PORT} {self._mount}/data/minio".split()
        self._server = server = self.machine.run(conda.installed(conda.MINIO) / "minio", *words, **variables)
        health = HttpRequest("GET", f"http://127.0.0.1:{_PORT}/minio/health/cluster")
        with self.machine.network():
            for _ in Polls(f"MinIO on {self.name}", output=lambda: server.output, every=0.2):
                with suppress(NotSent):
                    if send_blocking(health, HANG_S).status == 200:
                        break
            self._set_up()

    def stop(self) -> None:
        if self._server is not None:
            for each in psutil.Process(self._server.process.pid).children():  # nsenter passes no signal on
                each.kill()
            self._server.code()
            self._server = None

    def delete(self, keys: Iterable[str]) -> None:
        """Deletes all versions, as a failure at the provider does."""
        with self._client() as client:
            for key in keys:
                for each in client.list_object_versions(Bucket=_BUCKET, Prefix=self.prefix + key).get("Versions", ()):
                    client.delete_object(Bucket=_BUCKET, Key=each["Key"], VersionId=each["VersionId"])

    def leave_file(self, key: str, *, readable: bool) -> None:
        """The file is always readable, because only MinIO knows how it stores objects."""
        super().leave_file(key, readable=True)

    @property
    def _own_login(self) -> tuple[str, str]:
        return _ADMINISTRATOR, _secret_of(_ADMINISTRATOR)

    def _set_up(self) -> None:
        """Creates the bucket on a new disk, and gives it exactly the valid keys."""
        users = self.data / "users"  # on the disk, so that it is erased and set back with MinIO's own list
        if not users.exists():
            rules, _ = tutorial_bucket(_BUCKET, self.prefix.rstrip("/"))
            with self._client() as client:
                client.create_bucket(Bucket=_BUCKET, ObjectLockEnabledForBucket=True)
                client.put_bucket_lifecycle_configuration(Bucket=_BUCKET, LifecycleConfiguration=rules)
            users.touch()
        present = set(users.read_text().split())
        for key in set(self.valid_keys) - present:
            self._minio.add_key(key)
        for key in present - set(self.valid_keys):
            self._minio.revoke_key(replace(self._minio.config, access_key_id=key))
        if present != set(self.valid_keys):
            users.write_text(" ".join(self.valid_keys))


def _secret_of(key: str) -> str:
    return f"{key}-on-loopback-only"  # as `KeepingMinio.add_key` makes it
