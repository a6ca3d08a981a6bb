"""Three nodes with TLS and roles, and the agent. They start on import, beside the emulator of `run`."""

import atexit
import hashlib
import itertools
import os
import socket
import subprocess
import unittest
from collections import Counter
from pathlib import Path
from typing import Any

from tests.sdk.scenarios.cluster import BINARY, HUB_A, WAIT_SECONDS, WORK, emulator, wait_until
from tests.sdk.scenarios.cluster import berth as run_berth

DPS = "dps-a.azure-devices-provisioning.net"
SCOPE = "0ne00000001"
AGENT_PORT = 7451
TOKEN = "berth_" + "a" * 43
TOKEN_FILE = WORK / "token"
NODES = {f"n{number}": 7000 + 100 * number for number in (1, 2, 3)}
ENDPOINTS = ",".join(f"127.0.0.1:{port}" for port in NODES.values())
_numbers = itertools.count()


class Process:
    def __init__(self, name: str, port: int, *args: str) -> None:
        self.name, self.port, self.args = name, port, args
        self.child: subprocess.Popen[bytes] | None = None
        atexit.register(self.kill)

    def start(self) -> None:
        """Does nothing if the process runs."""
        if not self.child:
            # The admin's certificate is only for the commands of the tests.
            environment = {name: value for name, value in os.environ.items() if name != "BERTH_TLS"}
            with (WORK / f"{self.name}.log").open("a") as log:
                self.child = subprocess.Popen([BINARY, *self.args], stdout=log, stderr=log, env=environment)

    def listens(self) -> bool:
        assert self.child and self.child.poll() is None, (WORK / f"{self.name}.log").read_text()[-2000:]
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def stop(self) -> None:
        assert self.child
        wait_until(f"{self.name} listens", self.listens)
        self.child.terminate()
        assert self.child.wait(WAIT_SECONDS) == 0
        self.child = None

    def kill(self) -> None:
        if self.child:
            self.child.kill()
            self.child.wait()
            self.child = None


def berth(*args: str) -> Any:
    """The default timeout is too short for an election on a busy machine."""
    return run_berth(f"--timeout={WAIT_SECONDS}s", *args)


def find_leader() -> str:
    status = berth("cluster", "status")
    return next((node["name"] for node in status["nodes"] if node["id"] == status["leader_id"]), "")


def replace(path: Path, text: str) -> None:
    (WORK / "replacement").write_text(text)
    (WORK / "replacement").replace(path)


def grant(roles: dict[str, list[str]]) -> None:
    """Replaces the role file, and waits until the running nodes use it. Each key is a token."""
    admin = f"admin-{next(_numbers)}-"
    text = f'[[callers]]\nname = "{admin}"\nis = ["cert:CN=admin"]\nroles = ["admin"]\n'
    for token, names in roles.items():
        digest = hashlib.sha256(token.encode()).hexdigest()
        text += f'[[callers]]\nname = "app-{digest[:8]}"\nis = ["token:sha256:{digest}"]\nroles = {names}\n'
    replace(WORK / "access.toml", text)
    commands = [("whoami", f"--endpoints=127.0.0.1:{node.port}") for node in nodes.values() if node.child]
    wait_until("the nodes use the role file", lambda: all(admin in str(berth(*command)) for command in commands))


def start_nodes() -> None:
    """Starts the stopped nodes, and waits until they are ready."""
    stopped = [node for node in nodes.values() if not node.child]
    for node in stopped:
        node.start()
    for node in stopped:
        wait_until(f"{node.name} listens", node.listens)
    for node in stopped:
        wait_until_ready(node)


def wait_until_ready(node: Process) -> None:
    command = ["curl", "-fs", "-m", "5", f"http://127.0.0.1:{node.port + 2}/readyz"]
    wait_until(f"{node.name} is ready", lambda: subprocess.run(command, capture_output=True).returncode == 0)


def create_devices(count: int, hub: str = HUB_A) -> list[str]:
    """Creates connected devices that Azure has at the first hub, and the directory at `hub`."""
    prefix = f"device{next(_numbers)}-"
    emulator("seed", dps=DPS, hub=HUB_A, prefix=prefix, count=count)
    devices = [f"{prefix}{number:06}" for number in range(count)]
    for device in devices:
        emulator("connect", hub=HUB_A, device=device)
    (WORK / "new.csv").write_text("device_id,hub,scope\n" + "".join(f"{name},{hub},{SCOPE}\n" for name in devices))
    berth("import", f"{WORK}/new.csv")
    return devices


def count_calls(operation: str) -> Counter[int]:
    """Returns the emulator's calls of an operation so far, by status."""
    calls = emulator("calls").items()
    return Counter({int(key.split()[1]): count for key, count in calls if key.split()[0] == operation})


class Scenario(unittest.TestCase):
    """Each test starts with all processes running and no faults."""

    def setUp(self) -> None:
        emulator("clear_faults")
        start_nodes()
        agent.start()


run_berth("certs", "create", f"{WORK}/certs", "--client", "admin")
(WORK / "ca").mkdir()
(WORK / "ca/ca.crt").write_bytes((WORK / "certs/admin/ca.crt").read_bytes())
TOKEN_FILE.write_text(TOKEN)
os.environ |= {"BERTH_ENDPOINTS": ENDPOINTS, "BERTH_TLS": f"{WORK}/certs/admin"}
_founders = ",".join(f"{name}=127.0.0.1:{port + 1}" for name, port in NODES.items())
nodes = {
    name: Process(
        name,
        port,
        *("server", f"--config={WORK}/server.toml", f"--node-name={name}", f"--data-dir={WORK}/{name}"),
        *(f"--listen=127.0.0.1:{port}", f"--peer-listen=127.0.0.1:{port + 1}", f"--http-listen=127.0.0.1:{port + 2}"),
        *(f"--bootstrap={_founders}", f"--tls={WORK}/certs/node", f"--access={WORK}/access.toml"),
    )
    for name, port in NODES.items()
}
agent = Process(
    "agent",
    AGENT_PORT,
    *("agent", f"--listen=127.0.0.1:{AGENT_PORT}", f"--endpoints={ENDPOINTS}", f"--tls={WORK}/ca"),
    *(f"--token-file={TOKEN_FILE}", f"--cache-file={WORK}/hubs.cache"),
)
grant({TOKEN: ["report", "viewer"]})
start_nodes()
berth("apply", "-f", f"{WORK}/topology.toml")
berth("import", f"{WORK}/devices.csv")
