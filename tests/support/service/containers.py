"""Builds the Containerfile and runs the services of a compose file: with a container tool, or in a clean root."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

from tests.support import ROOT
from tests.support.service.clean_root import CleanRoot, clean_root, running


def _succeeds(command: list[str]) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


class ToolContainers:
    """Uses the network of this machine, because the test's other servers listen on loopback."""

    def __init__(self, tool: str, compose: dict[str, Any], home: Path, stack: ExitStack) -> None:
        self._tool, self._services = tool, compose["services"]
        for service in self._services.values():
            service |= {"network_mode": "host", "ports": [], "build": {**service["build"], "context": str(ROOT)}}
        (home / "compose.json").write_text(json.dumps({**compose, "name": f"{home.name.replace('_', '0')}"}))
        self._compose = [tool, "compose", "--file", str(home / "compose.json")]
        stack.callback(self._call, "down", "--volumes", "--rmi", "local")
        self._call("build")

    def _call(self, *arguments: str) -> str:
        return subprocess.check_output([*self._compose, *arguments], text=True)

    def run(self, name: str, *arguments: str) -> str:
        return self._call("run", "--rm", "-T", name, *arguments)

    def start(self, name: str) -> None:
        self._call("up", "--detach", name)

    def healthy(self, name: str) -> bool:
        return _succeeds([*self._compose, "exec", "-T", name, *self._services[name]["healthcheck"]["test"][1:]])

    def uid(self, name: str) -> int:
        return int(self._call("exec", "-T", name, "id", "-u"))

    def log(self, name: str) -> str:
        return self._call("logs", "--no-log-prefix", name)

    def stop(self, name: str) -> int:
        container = self._call("ps", "--quiet", name).strip()
        self._call("stop", name)
        return int(subprocess.check_output([self._tool, "wait", container]))


class RootContainers:
    """Follows each instruction of the Containerfile, and each service's command, volumes and health check."""

    def __init__(self, compose: dict[str, Any], home: Path, stack: ExitStack) -> None:
        self._services, self._home, self._stack = compose["services"], home, stack
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._stages: dict[str, CleanRoot] = {}
        for line in (ROOT / "Containerfile").read_text().replace("\\\n", "").splitlines():
            if line and not line.startswith("#"):
                self._build_step(*line.split(" ", 1))

    def _build_step(self, instruction: str, text: str) -> None:
        match instruction:
            case "FROM":
                release, stage = re.fullmatch(r"debian:(\w+)-slim(?: AS (\w+))?", text).groups()
                self._root = self._stages[stage] = self._stack.enter_context(clean_root(release))
                self._environment, self._user = {}, "0:0"
            case "RUN":
                self._root.run(text, **self._environment)
            case "COPY":
                self._copy(*text.split())
            case "ENV":
                self._environment |= dict(each.split("=", 1) for each in shlex.split(text))
            case "USER":
                self._user = text
            case "ENTRYPOINT":
                self._entrypoint = json.loads(text)
            case _:
                assert instruction == "CMD", f"implement {instruction} here"

    def _copy(self, *words: str) -> None:
        *sources, target = words
        if sources[0].startswith("--from="):
            stage = self._stages[sources[0].removeprefix("--from=")]
            shutil.copytree(stage / sources[1], self._root / target, symlinks=True)
            return
        rules = (ROOT / ".dockerignore").read_text().splitlines()
        ignore = shutil.ignore_patterns(*(rule[3:] for rule in rules if rule.startswith("**/")))
        (self._root / target).mkdir(exist_ok=True)
        for source in sources:
            assert f"!{source}" in rules
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, self._root / target, ignore=ignore, dirs_exist_ok=True)
            else:
                shutil.copy(ROOT / source, self._root / target)

    def _command(self, name: str, arguments: list[str]) -> list[str]:
        service = self._services[name]
        mounts = [("tmpfs", path, "rw") for path in service["tmpfs"]]
        for volume in service["volumes"]:
            source, target, mode = f"{volume}:rw".split(":")[:3]
            path = Path(source) if source.startswith("/") else self._home / f"volume-{source}"
            if not path.exists():  # a new named volume is a copy of the image's folder
                subprocess.run(["cp", "-a", self._root / target, path], check=True)
            mounts.append((str(path), target, mode))
        options = {"user": self._user, "mounts": mounts, "read_only": service["read_only"]}
        return self._root.command(arguments, self._environment, **options)

    def run(self, name: str, *arguments: str) -> str:
        return subprocess.check_output(self._command(name, [*self._entrypoint, *arguments]), text=True)

    def start(self, name: str) -> None:
        command = self._command(name, [*self._entrypoint, *self._services[name]["command"]])
        self._processes[name] = self._stack.enter_context(running(command, self._home / f"{name}.container.log"))

    def healthy(self, name: str) -> bool:
        return _succeeds(self._command(name, self._services[name]["healthcheck"]["test"][1:]))

    def _init(self, name: str) -> psutil.Process:
        return psutil.Process(self._processes[name].pid).children()[0]

    def uid(self, name: str) -> int:
        return self._init(name).uids().effective

    def log(self, name: str) -> str:
        return (self._home / f"{name}.container.log").read_text()

    def stop(self, name: str) -> int:
        self._init(name).terminate()
        return self._processes[name].wait(int(self._services[name]["stop_grace_period"].removesuffix("s")))


def build(compose: dict[str, Any], home: Path, stack: ExitStack) -> ToolContainers | RootContainers:
    for tool in ("docker", "podman"):
        if shutil.which(tool) and _succeeds([tool, "compose", "version"]) and _succeeds([tool, "info"]):
            return ToolContainers(tool, compose, home, stack)
    return RootContainers(compose, home, stack)
