"""SeaweedFS in one process, as an S3 store that does not lose acknowledged objects.

By default, its filer keeps metadata in LevelDB without fsync, and its volumes are not synced either. An SQLite filer
and ``fs.configure -fsync`` make it durable (docs/howto/stores/own.md describes this for operators). The gRPC
ports are the HTTP ports + 10000.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from tests.support.ports import free_port
from tests.support.storage import products
from tests.support.storage.store_servers import Server, running
from tests.support.waiting import Polls, TimedOut
from threefold.host.init.ports import port_problem
from threefold.storage.stores.open_store import StoreConfig

BUCKET = "crm-dr"
KEY, SECRET = "key", "used on loopback only"
_OWNER, _OWNERS_SECRET = "owner", "creates the bucket"
_FILER = """
[leveldb2]
enabled = false
[sqlite]
enabled = true
dbFile = "{folder}/filer.db"
"""


class SeaweedFS:
    """A server with its folder and ports. It can be killed and started again on the same ones."""

    def __init__(self, folder: Path, policies: Mapping[str, object] | None = None) -> None:
        """``folder`` is empty, or from a previous run. ``policies``: IAM policies of further keys, by access key id."""
        self._weed = str(products.seaweedfs())
        self._folder = folder
        self._ports = [_free_port_with_grpc() for _ in range(4)]
        self.port = self._ports[3]
        (folder / "data").mkdir(exist_ok=True)
        (folder / "filer.toml").write_text(_FILER.format(folder=folder))
        rights = [f"{action}:{BUCKET}" for action in ("Read", "Write", "List")]
        identities = [_identity("tests", KEY, SECRET, rights), _identity("owner", _OWNER, _OWNERS_SECRET, ["Admin"])]
        identities += [_identity(key, key, SECRET, []) | {"policyNames": [key]} for key in policies or {}]
        documents = [{"name": key, "content": json.dumps(policy)} for key, policy in (policies or {}).items()]
        (folder / "s3.json").write_text(json.dumps({"identities": identities, "policies": documents}))
        self._up = ExitStack()
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        master, volume, filer, s3 = self._ports
        argv = [
            *(self._weed, f"-config_dir={self._folder}", "server", f"-dir={self._folder}/data"),
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", "-filer"),
            *(f"-master.port={master}", f"-volume.port={volume}", f"-filer.port={filer}", f"-s3.port={s3}"),
            *("-master.volumeSizeLimitMB=64", "-master.electionTimeout=1s", "-master.heartbeatInterval=100ms"),
            *("-master.telemetry=false", "-volume.max=0", "-volume.preStopSeconds=0"),
            *(f"-s3.config={self._folder}/s3.json", "-s3.port.iceberg=0", "-s3.port.lance=0"),
        ]
        self.process = self._up.enter_context(running(argv, s3, env={"GOMEMLIMIT": "400MiB"}))
        self._wait_until_ready()

    def kill(self) -> None:
        """With SIGKILL, because a clean shutdown takes 15 s."""
        self._up.close()

    def client(self, key: str = _OWNER) -> Any:
        """A boto3 client, by default that of the buckets' owner."""
        return boto3.client(
            "s3",
            endpoint_url=f"http://127.0.0.1:{self.port}",
            aws_access_key_id=key,
            aws_secret_access_key=_OWNERS_SECRET if key == _OWNER else SECRET,
            region_name="us-east-1",
            config=Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, proxies={}),
        )

    def _wait_until_ready(self) -> None:
        """Wait until the bucket stores objects with fsync. An open port does not mean that a volume is writable."""
        s3 = self.client()
        configured = (self._folder / "configured").exists()
        errors: list[Exception] = []
        for _ in Polls("object stored by SeaweedFS", output=lambda: str(errors[-1]), raises=TimedOut, every=0.1):
            try:
                if not configured:
                    self._shell("fs.configure -locationPrefix=/buckets/ -fsync -volumeGrowthCount=1 -apply")
                    s3.create_bucket(Bucket=BUCKET)
                    (self._folder / "configured").touch()
                    configured = True
                s3.put_object(Bucket=BUCKET, Key="ready", Body=b"x")
                s3.delete_object(Bucket=BUCKET, Key="ready")
                return
            except (BotoCoreError, ClientError, OSError, subprocess.SubprocessError) as error:
                errors.append(error)

    def _shell(self, command: str) -> None:
        master, _, filer, _ = self._ports
        argv = [self._weed, "shell", f"-master=127.0.0.1:{master}", f"-filer=127.0.0.1:{filer}"]
        done = subprocess.run(argv, input=command.encode(), capture_output=True, timeout=20, check=True)
        if b"error" in done.stderr.lower():
            raise OSError(done.stderr.decode(errors="replace")[-300:])


@contextmanager
def seaweedfs() -> Iterator[Server]:
    with TemporaryDirectory() as folder:
        server = SeaweedFS(Path(folder))
        try:
            server.start()
            assert server.process is not None
            yield Server(config(server.port), server.port, server.process)
        finally:
            server.kill()


def config(port: int) -> StoreConfig:
    return StoreConfig(
        name="seaweedfs",
        url=f"s3://{BUCKET}/threefold/crm",
        endpoint=f"http://127.0.0.1:{port}",
        access_key_id=KEY,
        secret_access_key=SECRET,
    )


def _identity(name: str, key: str, secret: str, actions: list[str]) -> dict[str, object]:
    """The tests' identity is not Admin, because a write by an Admin creates a missing bucket."""
    return {"name": name, "credentials": [{"accessKey": key, "secretKey": secret}], "actions": actions}


def _free_port_with_grpc() -> int:
    return next(port for port in iter(free_port, None) if not port_problem("127.0.0.1", port + 10000))
