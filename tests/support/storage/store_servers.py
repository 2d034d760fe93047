"""Real object stores for tests, as separate processes on loopback.

Each function is a context manager that yields a `Server` with its address and process. Azurite, SeaweedFS
(seaweedfs.py) and rclone are downloaded once (products.py), and MinIO comes from conda-forge.

`real` is a store that environment variables name, for example Ceph or a provider's bucket.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from email.utils import formatdate
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config

from tests.support import conda, forked
from tests.support.ports import free_port
from tests.support.storage import products
from tests.support.storage.products import Missing
from tests.support.waiting import HANG_S, Polls, TimedOut
from threefold.kernel.network.http_client import HttpRequest, send_blocking
from threefold.storage.server.access_key_file import ENV_KEY, ENV_SECRET
from threefold.storage.server.server_process import create_bucket
from threefold.storage.stores.open_store import StoreConfig, open_store
from threefold.storage.stores.store import ObjectStore, Page

ACCOUNT = "devstoreaccount1"
ACCOUNT_KEY = base64.b64encode(b"a key for tests on loopback only").decode()


_REAL = "THREEFOLD_TEST_STORE_"
_TUTORIAL = Path(__file__).parents[3] / "docs/tutorial/install.md"

# All stores that meet the requirements. `real` is included if the environment names it.
GOOD = ("azurite", "minio", "own", "seaweedfs", *(("real",) if os.environ.get(f"{_REAL}URL") else ()))


@dataclass(frozen=True)
class Server:
    config: StoreConfig
    port: int
    process: subprocess.Popen[bytes] | None  # None if the tests did not start it

    def through(self, port: int) -> StoreConfig:
        """The same store through a proxy on another port of this machine."""
        assert self.config.endpoint is not None
        return replace(self.config, endpoint=self.config.endpoint.replace(f":{self.port}", f":{port}"))


@contextmanager
def running(argv: list[str], port: int, *, env: dict[str, str] | None = None) -> Iterator[subprocess.Popen[bytes]]:
    """Start a process, wait until its port answers, and kill it at the end."""
    with tempfile.TemporaryFile() as log:
        process = forked.Popen(argv, stdout=log, stderr=log, env=os.environ | (env or {}))
        try:
            for _ in Polls(f"start of {argv[0]}", raises=TimedOut):
                with socket.socket() as link:
                    if link.connect_ex(("127.0.0.1", port)) == 0:
                        break
                if process.poll() is not None:
                    log.seek(0)
                    raise Missing(f"{argv[0]} did not start: {log.read()[-400:].decode(errors='replace')}")
            yield process
        finally:
            process.kill()
            process.wait()


class Azurite:
    """The emulator of Azure Blob Storage. It can be killed and started again on the same port."""

    def __init__(self, folder: Path) -> None:
        self._main = products.azurite()
        self._folder = folder
        self._up = ExitStack()
        self.port = free_port()
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        argv = ["node", str(self._main), "--blobHost", "127.0.0.1", "--blobPort", str(self.port)]
        argv += ["-l", str(self._folder), "--silent", "--disableTelemetry"]
        accounts = {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{ACCOUNT_KEY}"}
        self.process = self._up.enter_context(running(argv, self.port, env=accounts))
        create_container(self.port, "crm-dr")

    def kill(self) -> None:
        """With SIGKILL. Azurite loses the objects of the last seconds."""
        self._up.close()

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self.port}/{ACCOUNT}"


@contextmanager
def azurite() -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as folder:
        server = Azurite(Path(folder))
        try:
            server.start()
            config = StoreConfig(
                name="azurite",
                url="az://crm-dr/threefold/crm",
                endpoint=server.endpoint,
                access_key_id=ACCOUNT,
                secret_access_key=ACCOUNT_KEY,
            )
            assert server.process is not None
            yield Server(config, server.port, server.process)
        finally:
            server.kill()


_SERVE = """
import sys
from pathlib import Path
from threefold.storage.server.server_process import ServeConfig, serve
folder, port, *tls = sys.argv[1:]
cert, key = map(Path, tls) if tls else (None, None)
serve(ServeConfig(data_dir=Path(folder), port=int(port), tls_cert=cert, tls_key=key))
"""


@contextmanager
def own(tls: tuple[Path, Path] | None = None) -> Iterator[Server]:
    """Threefold's storage server. ``tls`` has the certificate and the key."""
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        create_bucket(Path(folder), "crm-dr")
        argv = [sys.executable, "-c", _SERVE, folder, str(port), *map(str, tls or ())]
        keys = {ENV_KEY: "key", ENV_SECRET: "used on loopback only"}
        with running(argv, port, env=keys) as process:
            config = StoreConfig(
                name="own",
                url="s3://crm-dr/threefold/crm",
                endpoint=f"{'https' if tls else 'http'}://127.0.0.1:{port}",
                access_key_id="key",
                secret_access_key=keys[ENV_SECRET],
            )
            yield Server(config, port, process)


@contextmanager
def minio(bucket: str = "crm-dr", region: str = "") -> Iterator[Server]:
    """MinIO with one disk. With a ``region``, it refuses signatures for any other."""
    program = str(conda.installed(conda.MINIO) / "minio")
    port = free_port()
    config = StoreConfig(
        name="minio",
        url=f"s3://{bucket}/threefold/crm",
        endpoint=f"http://127.0.0.1:{port}",
        access_key_id="threefold",
        secret_access_key="used-on-loopback-only",
        region=region,
    )
    settings = {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "MINIO_SITE_REGION": region}
    settings |= {"MINIO_ROOT_USER": config.access_key_id, "MINIO_ROOT_PASSWORD": config.secret_access_key}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "data", bucket).mkdir(parents=True)
        argv = [program, "server", "--quiet", "--address", f"127.0.0.1:{port}", f"{folder}/data"]
        with running(argv, port, env=settings | {"HOME": folder}) as process:
            for _ in Polls("MinIO's readiness", raises=TimedOut):
                if send_blocking(HttpRequest("GET", f"{config.endpoint}/minio/health/cluster"), HANG_S).status == 200:
                    break
            yield Server(config, port, process)


@dataclass(frozen=True)
class KeepingMinio(Server):
    """``config`` has a key with the tutorial's policy, and ``administrator`` the key that may do everything."""

    administrator: StoreConfig
    bucket: str

    def s3(self, config: StoreConfig | None = None) -> Any:
        """A boto3 client with the key of ``config``, by default the administrator's."""
        config = config or self.administrator
        return boto3.client(
            "s3",
            endpoint_url=config.endpoint,
            aws_access_key_id=config.access_key_id,
            aws_secret_access_key=config.secret_access_key,
            region_name="us-east-1",
            config=Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, proxies={}),
        )

    def add_key(self, name: str, policy: dict[str, Any] | None = None) -> StoreConfig:
        """Create a user, by default with the tutorial's policy, and return the store with its key."""
        secret = f"{name}-on-loopback-only"
        document = json.dumps(policy or tutorial_bucket(self.bucket)[1])
        self._admin("user", "add", "minio", name, secret)
        self._admin("policy", "create", "minio", name, "/dev/stdin", given=document)
        self._admin("policy", "attach", "minio", name, "--user", name)
        return replace(self.administrator, access_key_id=name, secret_access_key=secret)

    def revoke_key(self, config: StoreConfig) -> None:
        self._admin("user", "remove", "minio", str(config.access_key_id))

    def _admin(self, *words: str, given: str = "") -> None:
        login = f"{self.administrator.access_key_id}:{self.administrator.secret_access_key}"
        with tempfile.TemporaryDirectory() as home:
            done = subprocess.run(
                [conda.installed(conda.MINIO_CLIENT) / "mc", "--config-dir", home, "admin", *words],
                env={"HOME": home, "MC_HOST_minio": f"http://{login}@127.0.0.1:{self.port}"},
                input=given,
                capture_output=True,
                text=True,
                check=False,
                timeout=HANG_S,
            )
        assert done.returncode == 0, done.stderr


def tutorial_documents(bucket: str = "acme-dr", prefix: str = "crm/crm") -> tuple[dict[str, Any], dict[str, Any]]:
    """The lifecycle rules and the key's policy as the tutorial prints them, for a system below ``prefix``."""
    section = _TUTORIAL.read_text().partition("Create the bucket\n")[2]
    section = section.replace("acme-dr", bucket).replace("crm/crm/", f"{prefix}/")
    rules, policy = map(json.loads, re.findall(r"```json\n(.*?)```", section, re.DOTALL))
    return rules, policy


def tutorial_bucket(bucket: str = "acme-dr", prefix: str = "crm/crm") -> tuple[dict[str, Any], dict[str, Any]]:
    """The tutorial's rules and policy for a product other than AWS: without the policy's last statement."""
    rules, policy = tutorial_documents(bucket, prefix)
    policy["Statement"].pop()
    return rules, policy


@contextmanager
def keeping_minio(bucket: str = "crm-dr", *, object_lock: bool = True) -> Iterator[KeepingMinio]:
    """MinIO with the tutorial's bucket. Only Object Lock makes MinIO refuse a forced delete of versions."""
    with minio("unused") as server:
        administrator = replace(server.config, url=f"s3://{bucket}/threefold/crm")
        made = KeepingMinio(administrator, server.port, server.process, administrator, bucket)
        s3 = made.s3()
        s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=object_lock)
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        rules, _ = tutorial_bucket(bucket, "threefold/crm")
        s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration=rules)
        yield replace(made, config=made.add_key("site"))


@contextmanager
def rclone() -> Iterator[Server]:
    """An S3 server that ignores ``If-None-Match``, and therefore must never vote."""
    program = str(products.rclone())
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "crm-dr").mkdir()
        argv = [program, "serve", "s3", "--addr", f"127.0.0.1:{port}", "--config", os.devnull, folder]
        # The credentials are in the environment, because all users can read a process's arguments.
        with running(argv, port, env={"RCLONE_AUTH_KEY": '"key,secret"'}) as process:
            config = StoreConfig(
                name="rclone",
                url="s3://crm-dr/threefold/crm",
                endpoint=f"http://127.0.0.1:{port}",
                access_key_id="key",
                secret_access_key="secret",
            )
            yield Server(config, port, process)


@contextmanager
def real() -> Iterator[Server]:
    """The store that THREEFOLD_TEST_STORE_URL names. Similar variables have the other settings of a [[store]].

    CONTRIBUTING.md lists them. The objects have a prefix of their own, and are deleted at the end.
    """
    names = ("endpoint", "access_key_id", "secret_access_key")
    settings = {name: os.environ.get(f"{_REAL}{name.upper()}") or None for name in names}  # a missing secret is empty
    ca_file = os.environ.get(f"{_REAL}CA_FILE")
    config = StoreConfig(
        name="real",
        url=f"{os.environ[f'{_REAL}URL'].rstrip('/')}/threefold-test-{uuid.uuid4().hex}",
        region=os.environ.get(f"{_REAL}REGION", ""),
        ca_file=Path(ca_file) if ca_file else None,
        allow_http=bool(os.environ.get(f"{_REAL}ALLOW_HTTP")),
        **settings,
    )
    try:
        yield Server(config, 0, None)
    finally:
        asyncio.run(_delete_all(open_store(config)))


async def _delete_all(store: ObjectStore) -> None:
    while isinstance(page := await store.list(""), Page) and page.objects:
        if await store.delete([each.key for each in page.objects]) is not None:
            return
    await store.close()


def create_container(port: int, name: str) -> None:
    """Put Container, signed as in Azure's "Authorize with Shared Key", because obstore cannot create containers."""
    date = formatdate(usegmt=True)
    resource = f"/{ACCOUNT}/{ACCOUNT}/{name}\nrestype:container"
    text = "PUT" + "\n" * 12 + f"x-ms-date:{date}\nx-ms-version:2021-08-06\n{resource}"
    digest = hmac.new(base64.b64decode(ACCOUNT_KEY), text.encode(), hashlib.sha256).digest()
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/{ACCOUNT}/{name}?restype=container",
        method="PUT",
        headers={
            "x-ms-date": date,
            "x-ms-version": "2021-08-06",
            "Authorization": f"SharedKey {ACCOUNT}:{base64.b64encode(digest).decode()}",
        },
    )
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10):
            pass
    except urllib.error.HTTPError as error:
        if error.code != 409:  # it exists already
            raise
