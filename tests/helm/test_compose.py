"""Checks the gateway outside Kubernetes."""

import shutil
import unittest
import urllib.request
from pathlib import Path

import yaml

from .chart import DEPLOY, run
from .sandbox import BERTH, USER, Sandbox, fetch, make_volume


class Compose(Sandbox):
    def test_documented_commands_start_nodes_and_gateway(self) -> None:
        text = (DEPLOY / "compose.yaml").read_text()
        deploy = shutil.copytree(DEPLOY, self.work / "deploy")
        (self.work / "berth").symlink_to(BERTH)
        run("sh", "-c", 'PATH="$PWD:$PATH" deploy/compose-setup', cwd=self.work)
        # Stands in for `group_add`.
        run("chgrp", "-R", str(USER), deploy / "certs")
        for name, service in yaml.safe_load(text)["services"].items():
            mounts: list[tuple[Path, str, bool]] = [
                (make_volume(self.work / name), volume.split(":")[1], False)
                if isinstance(volume, str)
                else (deploy / volume["source"], volume["target"], volume["read_only"])
                for volume in service["volumes"]
            ]
            env = {"BERTH_DATA_DIR": "/var/lib/berth"} | service.get("environment", {})
            self.start_container(name, service["command"], env, mounts)
        self.wait_until("the gateway", lambda: fetch("http://gateway:7444/readyz"))

        folder = deploy / "certs/gateway"
        config = self.work / "token.toml"
        config.write_text((folder / "gateway.toml").read_text().replace("/etc/berth/tls", str(folder)))
        token = run(BERTH, "gateway", "token", "--config", config).strip()
        # Stands in for the published port.
        self.resolve("localhost", self.addresses["gateway"])
        url = "https://localhost:7443/devices?api-version=2021-04-12"
        request = urllib.request.Request(url, headers={"Authorization": token})
        self.assertEqual(fetch(request, folder / "server.crt"), "[]")


class Unit(unittest.TestCase):
    def test_gateway_unit_installs_files_of_example_config(self) -> None:
        unit = (DEPLOY / "berth-gateway.service").read_text()
        for line in (DEPLOY / "gateway.toml").read_text().splitlines():
            if "/etc/berth/" in line and not line.startswith("#"):
                self.assertIn(line.split("/etc/berth/")[1].rstrip('"'), unit)
        command = next(line for line in unit.splitlines() if line.startswith("ExecStart="))
        self.assertIn("Usage:", run(BERTH, *command.split()[1:], "--help"))
