"""The application's folders and volumes, and the changes that the steps make to them."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest

from tests.system.differential.files.history import History, Kind, Volume
from tests.system.differential.files.oracle import FILE, FOLDER, Tree, is_within, read_tree

INNER = "volume-in-set"
_FIRST_FOLDERS = ("year-1", "year-2", "year-2/month-1")
_DOCUMENTS = ("doc-a", "doc-b", "doc-c")


class Folders:
    """A set at ``root``, and other disks beside it. ``absent``: the files that an unmount or another volume hides.

    Each change returns what it has done, for the report.
    """

    def __init__(self, home: Path, history: History) -> None:
        self.root, self._outside = home / "uploads", home / "outside"
        self.absent: dict[str, str] = {}
        self._history, self._random, self._numbers = history, Random(history.seed), count()
        self._mounted: list[Path] = []
        self._volumes: dict[str, Path] = {}  # what belongs at each mount point of the set
        self._unmounted: list[str] = []
        self._covered: str | None = None
        self._fixed: set[str] = {INNER}  # the mount points, which are never moved
        self._prepared: list[Path] = []
        self._outside_names: list[Path] = []

    def create(self) -> None:
        """Create the set, and the folders for later swaps, whose files are then older than any moment."""
        self._outside.mkdir()
        for place, volume in (("", self._history.root), (INNER, self._history.inner)):
            (self.root / place).mkdir()
            if volume is not Volume.NONE:
                self._volumes[place] = self._new_volume(volume)
                self._mount("--bind", self._volumes[place], self.root / place)
        for folder in ("", INNER, f"{INNER}/part-1", *_FIRST_FOLDERS):
            self._fill(self.root / folder, *_DOCUMENTS)
        for _ in self._history.steps:
            self._prepared.append(self._fill(self._new(self._outside), *_DOCUMENTS[:2], self._name("file")))

    def close(self) -> None:
        while self._mounted:
            self._unmount(self._mounted[-1])

    def tree(self) -> Tree:
        """Read the set as the application sees it."""
        return read_tree(self.root, through_links=True)

    def change(self, kind: Kind) -> str:
        changes: dict[Kind, Callable[[], str]] = {
            Kind.WRITE: self._write_several,
            Kind.RENAME: self._rename,
            Kind.SWAP: self._swap,
            Kind.SWAP_ROOT: lambda: self._swap_at(""),
            Kind.LINK_INSIDE: self._link_inside,
            Kind.LINK_OUT: self._link_out,
            Kind.MOVE_AWAY: self._move_away,
            Kind.HARD_LINK: self._hard_link,
            Kind.WRITE_HARD_LINKS: self._write_hard_links,
            Kind.UNMOUNT: lambda: self._hide(self._unmount_volume),
            Kind.COVER: lambda: self._hide(self._cover),
            Kind.REMOUNT: self._remount,
            Kind.RESTART: lambda: "",
        }
        done, tree = changes[kind](), self.tree()
        self.absent = {path: entry for path, entry in self.absent.items() if path not in tree}
        return done

    # --- files ---

    def _write_several(self) -> str:
        ways = (self._create, self._create_in_new_folder, self._overwrite, self._append, self._replace, self._delete)
        return ", ".join(way() for way in self._random.choices(ways, k=5))

    def _create(self) -> str:
        return f"create {self._shown(self._write(self._new(self._any_folder(), 'file')))}"

    def _create_in_new_folder(self) -> str:
        return f"create {self._shown(self._fill(self._new(self._any_folder()), _DOCUMENTS[0]))}"

    def _overwrite(self) -> str:
        return f"overwrite {self._shown(self._write(self._any_file()))}"

    def _append(self) -> str:
        with (path := self._any_file()).open("a") as file:
            file.write(self._name(" more"))
        return f"append to {self._shown(path)}"

    def _replace(self) -> str:
        path = self._any_file()
        self._write(self._new(path.parent, "file")).replace(path)
        return f"replace {self._shown(path)}"

    def _delete(self) -> str:
        (path := self._any_file()).unlink()
        return f"delete {self._shown(path)}"

    # --- folders and links ---

    def _rename(self) -> str:
        path = self._movable_folder()
        new = self._new(self._random.choice([self.root, path.parent]))
        shutil.move(path, new)
        return f"{self._shown(path)} to {self._shown(new)}"

    def _swap(self) -> str:
        return self._swap_at(self._shown(self._movable_folder()))

    def _swap_at(self, path: str) -> str:
        shutil.move(self.root / path, self._new(self._outside))
        shutil.move(self._prepared.pop(), self.root / path)
        return path

    def _link_inside(self) -> str:
        target = self._random.choice([self._any_file, self._movable_folder])()
        (link := self._new(target.parent, "link")).symlink_to(target.name)
        return f"{self._shown(link)} to {target.name}"

    def _link_out(self) -> str:
        folder = self._fill(self._new(self._outside), *_DOCUMENTS)
        target = self._random.choice([folder, folder, folder / _DOCUMENTS[0]])
        (link := self._new(self._any_folder(), "link")).symlink_to(target)
        return self._shown(link)

    def _move_away(self) -> str:
        path, target = self._movable_folder(), self._new(self._outside)
        shutil.move(path, target)
        path.symlink_to(target)
        self._write(self._new(path, "file"))
        return self._shown(path)

    def _hard_link(self) -> str:
        """Give a file of the set a second name, and publish one that keeps its name outside the set."""
        path = self._any_file().resolve()
        second = self._new(self._any_folder(), "name")
        try:
            second.hardlink_to(path)
        except OSError:  # another mount
            (second := self._new(path.parent, "name")).hardlink_to(path)
        outside = self._write(self._new(self._outside, "file"))
        with suppress(OSError):
            self._new(self.root, "name").hardlink_to(outside)
            self._outside_names.append(outside)
        return f"{self._shown(second)} for {self._shown(path)}"

    def _write_hard_links(self) -> str:
        paths = [self.root / path for path, entry in self.tree().items() if entry.startswith(FILE)]
        self._random.shuffle(paths)
        names = (each for each in (*paths, *self._outside_names) if each.stat().st_nlink > 1)
        one_name = {each.stat().st_ino: each for each in names}
        return ", ".join(self._shown(self._write(each)) for each in one_name.values())

    # --- volumes ---

    def _hide(self, hide: Callable[[], str]) -> str:
        """Change a mount, note which files it hides, and write there as an application does that has not noticed."""
        before = read_tree(self.root)
        place = hide()
        after = read_tree(self.root)
        self.absent |= {path: entry for path, entry in before.items() if entry.startswith(FILE) and path not in after}
        strays = self._random.choice(["nothing", "a folder", "a folder", "a file"])
        if strays != "nothing":
            self._fill(self._new(self.root / place, "tmp"), *[self._name("file")] * (strays == "a file"))
        return f"{place or 'the root'}, then {strays} in it"

    def _unmount_volume(self) -> str:
        place = self._random.choice(list(self._volumes))
        self._unmounted = [each for each in self._volumes if is_within(each, [place])]
        for each in reversed(self._unmounted):
            self._unmount(self.root / each)
        return place

    def _cover(self) -> str:
        place = self._covered = self._random.choice(["", INNER, self._shown(self._movable_folder())])
        self._fixed.add(place)
        volume = self._new_volume(self._random.choice([Volume.BIND, Volume.TMPFS]))
        (self.root / place).mkdir(exist_ok=True)
        self._mount("--bind", volume, self.root / place)
        return place

    def _remount(self) -> str:
        if self._covered is not None:
            self._unmount(self.root / self._covered)
        for place in self._unmounted:
            self._mount("--bind", self._volumes[place], self.root / place)
        self._covered, self._unmounted = None, []
        return ""

    def _new_volume(self, volume: Volume) -> Path:
        (path := self._new(self._outside, "volume")).mkdir()
        if volume is Volume.TMPFS:
            self._mount("-t", "tmpfs", "disk", path)
        return path

    def _mount(self, *arguments: str | Path) -> None:
        if subprocess.run(["mount", "--make-private", *arguments], capture_output=True, check=False).returncode:
            assert not self._mounted, f"cannot mount {arguments}"
            pytest.skip("a small file system needs the right to mount")
        self._mounted.append(Path(arguments[-1]))

    def _unmount(self, place: Path) -> None:
        subprocess.run(["umount", "--lazy", place], check=True)
        del self._mounted[max(at for at, each in enumerate(self._mounted) if each == place)]

    # --- choosing and naming paths ---

    def _any_folder(self) -> Path:
        return self.root / self._random.choice(["", *(path for path, entry in self.tree().items() if entry == FOLDER)])

    def _any_file(self) -> Path:
        files = [self.root / path for path, entry in self.tree().items() if entry.startswith(FILE)]
        return self._random.choice(files) if files else self._write(self._new(self.root, "file"))

    def _movable_folder(self) -> Path:
        """Choose a real folder of the set that has no mount point in it."""
        folders = [path for path, entry in read_tree(self.root).items() if entry == FOLDER]
        free = [path for path in folders if not any(is_within(each, [path]) for each in self._fixed)]
        return self.root / self._random.choice(free) if free else self._fill(self._new(self.root))

    def _name(self, stem: str) -> str:
        return f"{stem}-{next(self._numbers):04}"

    def _new(self, folder: Path, stem: str = "folder") -> Path:
        return folder / self._name(stem)

    def _write(self, path: Path) -> Path:
        """Write a content that no other file has. All have one size, so the size reveals no change."""
        path.write_text(self._name("content"))
        return path

    def _fill(self, folder: Path, *names: str) -> Path:
        folder.mkdir(exist_ok=True)
        for name in names:
            self._write(folder / name)
        return folder

    def _shown(self, path: Path) -> str:
        return os.path.relpath(path, self.root)
