"""Runs compose.yaml with podman-compose."""

from __future__ import annotations

import copy
import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.support import ROOT
from tests.support.containers.network import DATABASE, PASSWORD, Network, log, wait_for_log
from tests.support.containers.podman import attempt, environment, podman
from tests.support.ports import free_port
from tests.support.waiting import Polls

UID = 10001
STORES = ("s1", "s2", "s3")


class Compose:
    """The file with a built image, free ports on loopback, and a copy of `storage` for each of `STORES`."""

    def __init__(self, net: Network, image: str, files: Path) -> None:
        self._net, self._files = net, files
        self.settings, self.recovered = self.folder("settings"), net.folder / "recovered"
        self.recovered.mkdir()
        self.ports: dict[tuple[str, int], int] = {}
        self._file = json.loads(json.dumps(yaml.safe_load((ROOT / "compose.yaml").read_text())))
        services = self._file["services"]
        for name in STORES:
            services[name] = copy.deepcopy(services["storage"])
            services[name]["volumes"] = [re.sub("^storage:", f"{name}:", each) for each in services[name]["volumes"]]
            self._file["volumes"][name] = None
        for name, service in services.items():
            service["ports"] = [self._publish(name, int(each.split(":")[-1])) for each in service.get("ports", ())]
        self.use(image)

    def use(self, image: str) -> None:
        for service in self._file["services"].values():
            service["image"] = image
            service.pop("build", None)
        (self._net.folder / "compose.yaml").write_text(json.dumps(self._file))

    def _publish(self, service: str, port: int) -> str:
        self.ports[service, port] = free_port()
        return f"127.0.0.1:{self.ports[service, port]}:{port}"

    def folder(self, name: str) -> Path:
        path = self._net.folder / name
        path.mkdir()
        os.chown(path, UID, UID)
        return path

    def container(self, service: str) -> str:
        return f"{self._net.name}_{service}_1"

    def _call(self, service: str, *arguments: object) -> str:
        """podman-compose 1.0 prints Podman's exit code, and does not return it."""
        places = {"DIR": self.settings, "FILES": self._files, "RECOVERED": self.recovered}
        places["STORAGE_DIR"] = self._net.folder / service
        variables = environment() | {f"THREEFOLD_{name}": str(path) for name, path in places.items()}
        command = ["podman-compose", "--project-name", self._net.name, *map(str, arguments)]
        done = subprocess.run(
            command, cwd=self._net.folder, env=variables, input="", capture_output=True, text=True, check=False
        )
        output = done.stdout + done.stderr
        assert done.returncode == 0, output
        assert re.findall(r"^exit code: (\d+)", output, re.MULTILINE)[-1:] in ([], ["0"]), output
        return output

    def run(self, service: str, *arguments: object, **variables: str) -> str:
        passed = [word for name, value in variables.items() for word in ("-e", f"{name}={value}")]
        return self._call(service, "run", "--rm", "--no-deps", "-T", *passed, service, *arguments)

    def start(self, *services: str) -> None:
        for service in services:
            self._call(service, "up", "--detach", service)

    def wait_until_healthy(self, *services: str) -> None:
        """Without systemd, Podman runs a health check only when it is asked to."""
        for name in map(self.container, services):
            for _ in Polls(f"health of {name}", 600, lambda name=name: log(name), every=2):
                if attempt("healthcheck", "run", name).returncode == 0:
                    break

    def remove(self, service: str) -> int:
        """Stop the container as Compose does, and remove it. Returns its exit code."""
        name = self.container(service)
        podman("stop", "--time", self._file["services"][service]["stop_grace_period"].removesuffix("s"), name)
        code = int(podman("wait", name))
        print(log(name)[-3000:])
        podman("rm", "--volumes", name)
        return code

    def threefold(self, service: str, *arguments: object) -> dict[str, Any]:
        """The result of a command in a running container."""
        output = podman("exec", self.container(service), "threefold", *arguments, "--json", timeout=1200)
        return json.loads(output.splitlines()[-1])

    def init(self, *options: object, **variables: str) -> None:
        settings = ("init", "/etc/threefold", "--database", DATABASE, "--files", f"uploads={self._files}", *options)
        self.run("up", *settings, PGPASSWORD=PASSWORD, **variables)

    def prepare(self) -> None:
        """Prepare the primary as the how-to does, and start the service `up`."""
        once = f"{self._net.name}_once"
        command = ("up", "/etc/threefold", "--admin", "postgres")
        self._call("up", "run", "-d", "--no-deps", "-T", "--name", once, "-e", f"PGPASSWORD={PASSWORD}", "up", *command)
        wait_for_log(once, "Threefold is running")
        podman("stop", "--time=40", once)
        podman("rm", "--volumes", once)
        self.start("up")
        self.wait_until_healthy("up")
