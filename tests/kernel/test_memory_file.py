"""A file in memory is created also by a Python that lacks the call."""

import os

import pytest

from threefold.kernel.disk.memory_file import memory_file


@pytest.mark.parametrize("inheritable", [True, False])
def test_the_c_library_stands_in(inheritable: bool, monkeypatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with os.fdopen(memory_file("plan", inheritable=inheritable), "w+b", buffering=0) as file:
        file.write(b"text")
        assert os.pread(file.fileno(), 9, 0) == b"text"
        assert os.get_inheritable(file.fileno()) is inheritable
    with pytest.raises(OSError, match="Invalid argument"):
        memory_file("too long" * 99)
