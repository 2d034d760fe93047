"""Measures the least time that a scan and a restore of a folder can take in Python, with one process for each core.

Neither has stores, a list of versions or the start of a program.
"""

# ruff: noqa: PTH103, PTH123, PTH208 - pathlib would add to the time

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import TypeVar

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from threefold.kernel.machine.resources import compute_threads

T = TypeVar("T")
_Sizes = tuple[str, list[tuple[str, int]]]  # a folder, and the names and sizes of its files


def bare_scan(root: Path) -> float:
    """Return the seconds for listing the folders of `Agent.fill` and reading the status of their files."""
    return _on_all_cores(_scan, [bytes(each) for each in root.glob("*/*")])


def bare_restore(root: Path, into: Path) -> float:
    """Return the seconds for creating files with the sizes of those in ``root``, until they are on the disk.

    As in a restore, each byte passes through AES-GCM and SHA-256.
    """
    folders = [
        (str(into / Path(folder).relative_to(root)), [(name, Path(folder, name).stat().st_size) for name in names])
        for folder, _, names in os.walk(root)
    ]
    os.sync()
    return _on_all_cores(_create, folders, os.sync)


def _on_all_cores(work: Callable[[T], None], parts: Sequence[T], finish: Callable[[], None] = lambda: None) -> float:
    began = time.monotonic()
    with ProcessPoolExecutor(compute_threads()) as pool:
        list(pool.map(work, parts, chunksize=4))
    finish()
    return time.monotonic() - began


def _scan(folder: bytes) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    for name in os.listdir(folder):
        os.lstat(name, dir_fd=descriptor)
    os.close(descriptor)


def _create(part: _Sizes) -> None:
    folder, files = part
    os.makedirs(folder, exist_ok=True)
    cipher = AESGCM(os.urandom(32))
    for name, size in files:
        content = cipher.encrypt(bytes(12), bytes(size), None)
        sha256(content).digest()
        with open(f"{folder}/{name}", "wb", buffering=0) as file:
            file.write(content)
