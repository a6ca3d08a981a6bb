"""Runs the gateway, and controls the node and the emulator that cluster.sh started."""

import itertools
import json
import os
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from azure.iot.hub import IoTHubRegistryManager

from .entra import Issuer

WORK = Path(os.environ["SCENARIO_WORK"])
BINARY = os.environ["BERTH_BINARY"]
KEY = (WORK / "app.key").read_text().strip()
GATEWAY = "gateway.example"
HUB_A, HUB_B, HUB_C = (f"hub-{letter}.azure-devices.net" for letter in "abc")
WAIT_SECONDS = 60
ISSUER = Issuer(WORK)
T = TypeVar("T")
_device_numbers = itertools.count()


def wait_until(description: str, probe: Callable[[], T]) -> T:
    deadline = time.monotonic() + WAIT_SECONDS
    while not (result := probe()):
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.05)
    return result


def berth(*args: str) -> Any:
    result = subprocess.run([BINARY, *args], capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert result.returncode == 0, f"berth {args}: {result.stdout}{result.stderr}"
    return json.loads(result.stdout)


def emulator(command: str, **fields: Any) -> Any:
    url = f"http://{os.environ['BERTH_EMULATOR_CONTROL']}/_emulator/commands"
    with urllib.request.urlopen(url, json.dumps({"command": command, **fields}).encode(), WAIT_SECONDS) as response:
        return json.load(response)["result"]


def queued(device: str) -> list[dict[str, Any]]:
    """Returns every message that any hub has queued for the device, oldest first."""
    return list(emulator("messages", device=device, event="queued")["messages"])


def connection_string(host: str, key: str = KEY) -> str:
    policy = "app" if host == GATEWAY else "iothubowner"
    return f"HostName={host};SharedAccessKeyName={policy};SharedAccessKey={key}"


def registry(host: str) -> IoTHubRegistryManager:
    return IoTHubRegistryManager.from_connection_string(connection_string(host))


def create_identity(hub: str, device: str) -> None:
    registry(hub).create_device_with_sas(device, KEY, KEY, "enabled")


def create_device(hub: str, prefix: str = "device") -> str:
    """Creates a disconnected device at the hub and in the directory."""
    device = f"{prefix}-{next(_device_numbers)}"
    create_identity(hub, device)
    berth("device", "assign", device, "--hub", hub)
    return device


class Gateway:
    def __init__(self, timeout_seconds: int = 30) -> None:
        config, self.log = WORK / "scenario.toml", WORK / "gateway.log"
        shared = (WORK / "gateway.toml").read_text()
        config.write_text(f"timeout_seconds = {timeout_seconds}\n{shared}{ISSUER.gateway_settings()}")
        command = [BINARY, "gateway", f"--config={config}", "--listen=127.0.0.1:443"]
        command += [f"--certificate-file={WORK}/gateway.pem", f"--key-file={WORK}/gateway.key"]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        wait_until("the gateway serves", self.is_serving)

    def is_serving(self) -> bool:
        assert self.process.poll() is None, self.log.read_text()
        return "the gateway serves" in self.log.read_text()

    def stop(self) -> None:
        self.process.terminate()
        try:
            assert self.process.wait(WAIT_SECONDS) == 0, self.log.read_text()
        finally:
            self.process.kill()
