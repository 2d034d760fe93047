"""`python -m bench.line_process TRANSPORT ...`: a `threefold` command for bench/line.py that uses this transport.

A storage server also prints ``accepted BYTES KEY`` for each object that it stores. For an SFTP server, its client does.
"""

from __future__ import annotations

import sys
from typing import Any, Final
from unittest.mock import patch

from threefold.cli.main import run
from threefold.storage.server.object_index import ObjectIndex
from threefold.storage.stores.sftp.sftp_store import SftpStore
from threefold.storage.stores.store import CreateResult

# As for our own storage server, for S3, and for Google or Azure. With "sftp", two stores are OpenSSH servers.
TRANSPORTS: Final = ("frames", "s3", "obstore", "sftp")
_CREATE: Final = SftpStore.create
_PUT: Final = ObjectIndex.put


def _put(catalog: ObjectIndex, bucket: str, key: str, entry: Any) -> Any:
    print("accepted", entry.size, key, flush=True)
    return _PUT(catalog, bucket, key, entry)


async def _create(store: SftpStore, key: str, body: bytes) -> Any:
    answer = await _CREATE(store, key, body)
    if answer is CreateResult.CREATED:
        print("accepted", len(body), key, flush=True)
    return answer


if __name__ == "__main__":
    transport = sys.argv.pop(1)
    if sys.argv[1] == "storage":
        patch.object(ObjectIndex, "put", _put).start()
        if transport != "frames":
            patch("threefold.kernel.protocols.frames.PROTOCOL", "none").start()
    elif transport == "obstore":
        patch("threefold.storage.stores.clients._direct_arguments", return_value=None).start()
    elif transport == "sftp":
        patch.object(SftpStore, "create", _create).start()
    run()
