"""Runs containers as processes, each with its own address and a read-only copy of the image's file system."""

import itertools
import os
import shlex
import ssl
import subprocess
import tempfile
import time
import unittest
import urllib.error
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from .chart import DEPLOY, WAIT_SECONDS, CommandError, run

BERTH = os.environ["BERTH_BINARY"]
HOST_ADDRESS = "10.77.0.1"
# A user namespace of an unprivileged user maps only that user.
USER = 65532 if Path("/proc/self/uid_map").read_text().split()[2] != "1" else 0


@dataclass
class Container:
    process: subprocess.Popen[bytes]
    address: str

    def stop(self) -> int:
        """Sends SIGTERM, and returns the exit code."""
        self.process.terminate()
        return self.process.wait(WAIT_SECONDS)


def fetch(request: str | urllib.request.Request, authority: Path | None = None) -> str:
    """Returns the body of a successful response. A warning header counts as an error."""
    context = ssl.create_default_context(cafile=authority) if authority else None
    try:
        with urllib.request.urlopen(request, timeout=WAIT_SECONDS, context=context) as response:
            assert "Warning" not in response.headers, response.headers["Warning"]
            return str(response.read().decode())
    except urllib.error.HTTPError as error:
        with error:
            raise OSError(f"HTTP {error.code}: {error.read().decode()}") from None


def make_volume(path: Path) -> Path:
    """Creates a folder with the ownership that `fsGroup` gives a volume."""
    path.mkdir(parents=True, exist_ok=True)
    os.chown(path, 0, USER)
    path.chmod(0o2770)
    return path


class Sandbox(unittest.TestCase):
    def setUp(self) -> None:
        self.assertIn("BERTH_ISOLATED", os.environ, "these tests change the network; run them with .ci/helm")
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.numbers = itertools.count(100)
        self.image = self.work / "image"
        run(DEPLOY / "image-root", BERTH, self.image)
        self.addresses = {"localhost": "127.0.0.1"}
        self.hosts = self.work / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n")
        (self.image / "etc/hosts").touch()
        (self.image / "proc").mkdir()
        run("mount", "--bind", self.hosts, "/etc/hosts")
        self.addCleanup(run, "umount", "/etc/hosts")
        run("ip", "link", "set", "lo", "up")
        # Without a fixed MAC address, a bridge changes it when a port leaves.
        run("ip", "link", "add", "name", "pods", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        self.addCleanup(run, "ip", "link", "delete", "pods")
        run("ip", "address", "add", f"{HOST_ADDRESS}/24", "dev", "pods")

    def spawn(self, name: str, *args: str | Path, env: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        with (self.work / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(args, env=env, cwd=self.work, stdin=subprocess.PIPE, stdout=log, stderr=log)
        self.enterContext(process)
        self.addCleanup(process.kill)
        return process

    def start_container(
        self, name: str, args: list[str], env: dict[str, str], mounts: list[tuple[Path, str, bool]]
    ) -> Container:
        """Starts `berth` at a new address. A mount is a source, a target and a read-only flag."""
        number = next(self.numbers)
        # The name is unique because the kernel removes a previous test's links in the background.
        network, address = f"pod{time.monotonic_ns() % 10**12}", f"10.77.0.{number}"
        root = str(self.image)
        commands = [
            ["ip", "link", "set", "lo", "up"],
            ["ip", "link", "set", "eth0", "up"],
            ["ip", "address", "add", f"{address}/24", "dev", "eth0"],
            ["mount", "--bind", "-o", "ro", root, root],
            ["mount", "--bind", str(self.hosts), f"{root}/etc/hosts"],
            ["mount", "--rbind", "/proc", f"{root}/proc"],
        ]
        for source, target, read_only in mounts:
            Path(root + target).mkdir(parents=True, exist_ok=True)
            commands.append(["mount", "--bind", "-o", "ro" if read_only else "rw", str(source), root + target])
        user = [f"--userspec={USER}:{USER}"] if USER else []
        commands.append(["exec", "chroot", *user, root, "/usr/bin/berth", *args])
        script = " && ".join(["read -r _", *map(shlex.join, commands)])
        env = env | {"PATH": os.environ["PATH"]}
        process = self.spawn(name, "unshare", "--net", "--mount", "sh", "-c", script, env=env)
        own = os.readlink("/proc/self/ns/net")
        self.wait_until("a network namespace", lambda: os.readlink(f"/proc/{process.pid}/ns/net") != own)
        run("ip", "link", "add", network, "type", "veth", "peer", "name", "eth0", "netns", str(process.pid))
        run("ip", "link", "set", network, "master", "pods", "up")
        self.resolve(name, address)
        assert process.stdin
        os.write(process.stdin.fileno(), b"\n")
        return Container(process, address)

    def resolve(self, name: str, address: str) -> None:
        self.addresses[name] = address
        # The file never shrinks, so it needs no truncation that a reader could see.
        with self.hosts.open("r+") as hosts:
            hosts.write("".join(f"{address:15} {name}\n" for name, address in self.addresses.items()))

    def wait_until(self, state: str, check: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        error = None
        while time.monotonic() < deadline:
            try:
                if check():
                    return
            except (OSError, CommandError) as cause:
                error = cause
            time.sleep(0.1)
        self.fail(f"timed out waiting for {state}: {error}\n{self.logs()}")

    def logs(self) -> str:
        return "\n".join(f"--- {log.name}\n{log.read_text()[-2000:]}" for log in sorted(self.work.glob("*.log")))

    def create_server_certificate(self, folder: Path, names: list[str]) -> None:
        folder.mkdir(parents=True)
        options = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout tls.key -out tls.crt"
        alternatives = "subjectAltName=" + ",".join(f"DNS:{name}" for name in names)
        run("openssl", "req", *options.split(), "-addext", alternatives, cwd=folder)
