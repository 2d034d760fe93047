"""The build of the packages: their order, the checksums and the signature. tests/system/containers installs them."""

from __future__ import annotations

import json
import os
import shutil
import ssl
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
from tools.manual.pages import linked
from tools.package import stages
from tools.package.formats import debian_version
from tools.package.tree import add_manual

from tests.support.certificates import system_environment
from tests.support.docs.pages import commands
from tests.support.signed_release import sign_with_new_key, with_own_keyring


@pytest.mark.skipif(not shutil.which("dpkg"), reason="needs dpkg")
def test_dpkg_sorts_versions_as_their_commits() -> None:
    second = "0.3.0.post20270102180333"
    versions = ["0.3.0+srcffffffff", f"{second}+gffffffff", f"{second}+gffffffff.dirty", f"{second}+2.g00000000"]
    versions += [f"{second}+10.g00000000", "0.3.0.post20270102180334+g00000000", "0.10.0.post20270102180334+g00000000"]
    for older, newer in pairwise(map(debian_version, versions)):
        subprocess.run(["dpkg", "--compare-versions", older, "lt", newer], check=True)


def test_each_link_of_the_installed_manual_leads_to_a_file(tmp_path: Path) -> None:
    add_manual(tmp_path)
    pages = {str(path.relative_to(tmp_path)): path.read_text() for path in tmp_path.rglob("*.md")}
    targets = {target for page, text in pages.items() for target in linked(page, text)}
    assert "tests/README.md" in targets
    assert [target for target in targets if not (tmp_path / target).exists()] == []


@pytest.mark.slow
def test_a_download_with_another_checksum_stops_the_build(tmp_path: Path, monkeypatch) -> None:
    entry = json.loads(stages.PYTHON_LOCK.read_text())[0] | {"sha256": "0" * 64}
    (tmp_path / "lock").write_text(json.dumps([entry]))
    monkeypatch.setattr(stages, "PYTHON_LOCK", tmp_path / "lock")
    monkeypatch.setattr(os, "environ", system_environment())
    with pytest.raises(SystemExit, match="hash mismatch"):
        stages.Stages(tmp_path).python()


def test_the_sender_for_phones_finds_the_authorities_of_the_machine(monkeypatch) -> None:
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.setitem(sys.modules, "sitecustomize", SimpleNamespace(MACHINE_AUTHORITIES="/machine.pem"))
    module = vars(ssl) | {"SSLContext": SimpleNamespace()}
    exec((stages.HERE / "python/ssl.py.append").read_text(), module)
    assert module["get_default_verify_paths"]().cafile == "/machine.pem"


@pytest.mark.skipif(not shutil.which("apt-ftparchive"), reason="needs apt-utils")
def test_the_check_of_the_manual_finds_a_changed_file_and_changed_checksums(tmp_path: Path) -> None:
    check = "\n".join(each.text for each in commands("docs/howto/install.md#check-a-release"))
    dist, control = tmp_path / "dist", tmp_path / "package/DEBIAN/control"
    control.parent.mkdir(parents=True)
    facts = {"version": "1", "architecture": "all", "size_kib": 1, "glibc": "2"}
    control.write_text((stages.HERE / "debian/control").read_text().format(**facts))
    dist.mkdir()
    subprocess.run(["dpkg-deb", "--nocheck", "--build", tmp_path / "package", dist / "threefold.deb"], check=True)
    for name in ("threefold.tar.gz", "not-downloaded.whl", "SHA256SUMS"):
        (dist / name).write_text("built")
    sign_with_new_key(dist)
    assert "PRIVATE" not in (dist / "threefold.asc").read_text()
    (dist / "not-downloaded.whl").unlink()
    done = with_own_keyring(check, dist)
    assert done.returncode == 0, done.stderr
    assert {"threefold.deb: OK", "threefold.tar.gz: OK"} <= set(done.stdout.splitlines())
    assert "Primary key fingerprint" in done.stderr

    (dist / "threefold.tar.gz").write_text("changed")
    done = with_own_keyring(check, dist)
    assert done.returncode
    assert "threefold.tar.gz: FAILED" in done.stdout
    done = with_own_keyring(f"sha256sum threefold.* > SHA256SUMS; {check}", dist)
    assert done.returncode
    assert "BAD signature" in done.stderr
    assert "OK" not in done.stdout
