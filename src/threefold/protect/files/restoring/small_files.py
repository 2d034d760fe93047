"""Verifies and writes the small files of a large restore in child processes, one for each core.

A worker gets a range of a pack in shared memory, still encrypted, and writes its files with a `ContentWriter` of its
own. It takes only files of one chunk, so it shares no state with the other writers. Large files stay with the restore's
threads, as do the files for which a worker finds no room. The threads also write everything if no worker starts.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any, Final, NamedTuple

from threefold.kernel.crypto.keys import Keyring
from threefold.kernel.disk.memory_file import memory_file
from threefold.kernel.errors import Unavailable
from threefold.kernel.machine.malloc import keep_large_blocks
from threefold.protect.files.restoring.restore_result import Restored
from threefold.protect.files.restoring.work_list import Read, RestorePiece
from threefold.protect.files.restoring.writer import ContentWriter, WriteOptions, is_whole_file
from threefold.protect.files.sources.workers import Worker, WorkerEndedError, serve, worker_count
from threefold.storage.files.set_objects import ChunkPlace
from threefold.storage.files.set_stores import ChunkOpener
from threefold.storage.vault.pack import READ_BYTES

MIN_FILES: Final = 5000  # with fewer small files, starting the processes costs more than it saves
_PLACE_FIELDS: Final = len(ChunkPlace._fields)


@dataclass(frozen=True, slots=True)
class _Options:
    """What a worker gets at its start. ``memory`` is the descriptor of the memory that it shares with the restore."""

    writing: WriteOptions
    keyring: Keyring
    memory: int


class WorkerOutcome(NamedTuple):
    """What a worker has done with the pieces of a read.

    ``left`` has the pieces that a thread still has to write, and ``counts`` is its part of the restore's result.
    """

    damaged: Read
    failed: list[tuple[RestorePiece, str]]
    left: Read
    counts: Restored


class _Process:
    """One worker with its shared memory. Raises OSError."""

    def __init__(self, stack: ExitStack, writing: WriteOptions, keyring: Keyring) -> None:
        """Allocate the shared memory and start the worker process. Closing ``stack`` releases both."""
        memory = memory_file("restore")
        stack.callback(os.close, memory)
        os.posix_fallocate(memory, 0, READ_BYTES)
        self.worker = stack.enter_context(closing(Worker(__name__, (writing.top, memory))))
        self._options = _Options(writing, keyring, memory)
        self._has_started: bool | None = None

    def has_started(self) -> bool:
        """Wait for the start of the process, and return whether it has succeeded."""
        if self._has_started is None:
            self._has_started = False
            with suppress(WorkerEndedError):
                self.worker.begin(self._options)
                self._has_started = True
        return self._has_started

    def write(self, read: Read, data: bytes, offset: int) -> WorkerOutcome:
        """Have the process verify and write the small files of a read, and wait for its outcome.

        ``data`` has the stored bytes of the pack from ``offset`` on. If the process cannot take them, all pieces are
        left to the threads. Raises WorkerEndedError, and the OSError of a failed device.
        """
        if not self.has_started() or len(data) > READ_BYTES or os.pwrite(self._options.memory, data, 0) < len(data):
            return WorkerOutcome([], [], read, Restored())
        self.worker.send((offset, len(data), [place + piece for place, piece in read]))  # plain tuples pickle faster
        if isinstance(answer := self.worker.receive(), OSError):
            raise answer
        return WorkerOutcome(*answer)


class RestoreWorkers:
    """The workers of one restore. Use it in the thread of the event loop, which outlives them."""

    def __init__(self, writing: WriteOptions, keyring: Keyring) -> None:
        """Keep the options and keys that the worker processes will need. No process is started yet."""
        self._writing, self._keyring = writing, keyring
        self._files = 0
        self._processes: list[_Process] = []
        self._idle: SimpleQueue[_Process] = SimpleQueue()
        self._threads: ThreadPoolExecutor | None = None  # each waits for one process
        self._stack, self._closing = ExitStack(), threading.Lock()

    def expect(self, pieces: list[RestorePiece]) -> None:
        """Count the small files that will be written, and start the processes once they are many."""
        if self._files >= MIN_FILES:
            return
        self._files += sum(map(is_whole_file, pieces))
        with suppress(OSError):  # a limit of processes or memory: the restore continues with fewer
            for _ in range(worker_count() if self._files >= MIN_FILES else 0):
                self._processes.append(_Process(self._stack, self._writing, self._keyring))
                self._idle.put(self._processes[-1])
        if self._processes:
            self._threads = ThreadPoolExecutor(len(self._processes), "restore-worker")

    async def write(self, read: Read, data: bytes) -> WorkerOutcome:
        """Have a worker write the small files of a read, and return the outcome with the pieces that are left.

        ``data`` has the read's stored bytes. Raises Unavailable or OSError.
        """
        small = [each for each in read if is_whole_file(each[1])] if self._threads else []
        if not small:
            return WorkerOutcome([], [], read, Restored())
        loop = asyncio.get_running_loop()
        done = await loop.run_in_executor(self._threads, self._write, small, data, read[0][0].offset)
        done.left.extend(each for each in read if not is_whole_file(each[1]))
        return done

    def _write(self, read: Read, data: bytes, offset: int) -> WorkerOutcome:
        """Give a read to the next idle process, and wait for its outcome.

        Raises Unavailable if the process has ended.
        """
        process = self._idle.get()
        try:
            return process.write(read, data, offset)
        except WorkerEndedError:
            hint = "check whether memory has run out, and run the same command again: it continues where it stopped"
            raise Unavailable("a process that restores files has ended unexpectedly", hint=hint) from None
        finally:
            self._idle.put(process)

    def close(self) -> None:
        """Let the processes finish the reads that they have begun, and end them. Blocks. Thread-safe."""
        with self._closing:
            if self._threads:
                self._threads.shutdown(cancel_futures=True)
            self._stack.close()


def _begin(options: _Options) -> Callable[[tuple[Any, ...]], object]:
    """Prepare the worker's side, and return the function that answers a request."""
    keep_large_blocks()
    opener = ChunkOpener(options.keyring)
    memory = memoryview(mmap.mmap(options.memory, READ_BYTES, prot=mmap.PROT_READ))

    def answer(request: tuple[Any, ...]) -> object:
        """Write the files of one request from the shared memory. Return the outcome's fields, or the OSError."""
        offset, length, rows = request
        read = [(ChunkPlace._make(row[:_PLACE_FIELDS]), RestorePiece._make(row[_PLACE_FIELDS:])) for row in rows]
        writer = ContentWriter(options.writing)
        try:
            damaged, failed = writer.write(read, opener.content_of(memory[:length], offset))
        except OSError as error:
            return error
        return damaged, failed, [each for each in read if each[1].path in writer.room.given_up], writer.result

    return answer


if __name__ == "__main__":
    serve(_begin)
