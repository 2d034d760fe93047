"""A drill's command gets the recovered files, and the report claims only the protection that is in force."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.postgres.cluster import folder
from threefold.features.drill import application as module
from threefold.features.drill.application import FileAccess, file_access
from threefold.features.drill.sandbox import Sandbox
from threefold.features.drill.workspace import Workspace

# Each line prints what it has read, or its name if it has worked.
USES = """
cat {root}/app/media/offer; cat offer; cat {root}/link/offer; cat {root}/app/key
echo new > {root}/app/media/new && echo created
echo new >> {root}/app/key && echo appended
rm {root}/app/media/offer && echo deleted
cd $THREEFOLD_DRILL_FILES_USER_MEDIA && mkdir a b && touch a/f && ln a/f b/f && echo own
cat {root}/app/code/main
"""


@pytest.fixture
def root():
    root = folder()
    files = {
        "app/media/offer": "production",
        "app/key": "production",
        "app/code/main": "code",
        "work/user-media/offer": "recovered",
        "work/key": "recovered",
    }
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(f"{text}\n")
    (root / "link").symlink_to("app/media")
    yield root
    shutil.rmtree(root)


def access_in(root: Path, sandbox: Sandbox, *, isolate: bool = True) -> FileAccess:
    sets = {root / "work/user-media": [root / "link", root / "elsewhere"], root / "work/key": [root / "app/key"]}
    return file_access(sets, sandbox, isolate=isolate, cwd=root)


def used(root: Path, access: FileAccess, sandbox: Sandbox) -> list[str]:
    restriction = access.restriction(sandbox, () if sandbox.limits_commands else None)
    options = {"env": {"PATH": os.defpath, **access.variables}, "cwd": root / "app/media", "preexec_fn": restriction}
    script = USES.format(root=root)
    return subprocess.run(
        ["/bin/sh", "-c", script], capture_output=True, text=True, check=False, **options
    ).stdout.split()


def production(root: Path) -> dict[Path, str]:
    return {path: path.read_text() for path in (root / "app").rglob("*") if path.is_file()}


def no_mounts(*_):
    return lambda: os.close(-1)


def as_a_user(root: Path, work) -> int:
    """The exit code of ``work`` in a process that is not root's."""
    user = pwd.getpwnam("nobody")
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    try:
        if os.geteuid() == 0:
            for path in (root, *root.rglob("*")):
                os.lchown(path, user.pw_uid, user.pw_gid)
            os.chdir(root)
            os.setgid(user.pw_gid)
            os.setuid(user.pw_uid)
        os._exit(work())
    finally:
        os._exit(1)


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("user", ["own", "unprivileged"])
def test_the_recovered_files_take_the_place_of_productions_or_the_report_says_otherwise(root, user):
    before, sandbox = production(root), Sandbox.of_this_machine()

    def work() -> int:
        access = access_in(root, sandbox)
        assert ("neither read nor write" in " ".join(access.measures)) == bool(access.mounted)
        if access.mounted:
            assert used(root, access, sandbox) == [*["recovered"] * 4, "created", "appended", "deleted", "own", "code"]
        return 0 if access.mounted else 2

    code = work() if user == "own" else as_a_user(root, work)
    possible = as_a_user(root, lambda: subprocess.call(["/bin/sh", "-c", "unshare -Urm true"])) == 0
    assert code in ({0} if possible else {0, 2})
    assert production(root) == before
    assert (root / "work/user-media/new").exists() == (code == 0)


def test_without_a_mount_namespace_productions_files_are_denied(root, monkeypatch):
    before, sandbox = production(root), Sandbox.of_this_machine()
    if not sandbox.limits_commands:
        pytest.skip("needs seccomp and Landlock's rules for TCP")
    monkeypatch.setattr(module, "with_mounts", no_mounts)
    access = access_in(root, sandbox)
    assert used(root, access, sandbox) == ["own", "code"]
    assert production(root) == before
    assert access.measures[-1].startswith("Landlock denies")


@pytest.mark.parametrize("reason", ["machine", "plan"])
def test_where_nothing_protects_productions_files_the_report_says_so(root, monkeypatch, reason):
    if reason == "machine":
        monkeypatch.setattr(module, "with_mounts", no_mounts)
    access = access_in(root, Sandbox() if reason == "machine" else Sandbox.of_this_machine(), isolate=reason != "plan")
    assert used(root, access, Sandbox())[0] == "production"
    assert "production" not in " ".join(access.measures)
    assert access.limits == [
        f"The application's command could read and write production's files in {root}/app/key, {root}/app/media."
    ]


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_user_can_remove_a_recovered_folder_that_is_read_only(root):
    def work() -> int:
        workspace = Workspace(root, "crm")
        workspace.claim()
        (workspace.files / "media/archive/2020").mkdir(parents=True)
        (workspace.files / "media/code").symlink_to(root / "app/code")
        for path in (workspace.files / "media/archive", workspace.files / "media", root / "app/code"):
            path.chmod(0o555)
        return not all(each.passed for each in workspace.clean())

    assert as_a_user(root, work) == 0
    assert (root / "app/code").stat().st_mode & 0o777 == 0o555
    (root / "app/code").chmod(0o755)
