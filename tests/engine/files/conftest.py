import subprocess

import pytest


class Mounts:
    """Makes real mounts."""

    def __init__(self):
        self.places = []

    def bind(self, source, place):
        self._mount("--bind", source, place)

    def new_disk(self, place):
        self._mount("-t", "tmpfs", "disk", place)

    def remove(self, place):
        subprocess.run(["umount", "-l", place], check=True)
        self.places.remove(place)

    def _mount(self, *arguments):
        if subprocess.run(["mount", *arguments], capture_output=True, check=False).returncode:
            pytest.skip("a small file system needs the right to mount")
        self.places.append(arguments[-1])


@pytest.fixture
def mounts():
    yield (made := Mounts())
    for place in made.places[::-1]:
        made.remove(place)
