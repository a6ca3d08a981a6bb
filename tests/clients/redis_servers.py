"""Real Redis servers and clusters on loopback. A cluster's certificate names only HOST, and its shards announce IPs."""

import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

from redis import Redis, RedisError

HOST = "localhost"
PASSWORD = "s3cret-key"
SLOTS = 16384
FIRST_PORT = 7490
START_SECONDS = 60


def wait_for(description: str, probe: Callable[[], object]) -> None:
    """An error of Redis counts as "not yet"."""
    deadline, failure = time.monotonic() + START_SECONDS, None
    while time.monotonic() < deadline:
        try:
            if probe():
                return
        except RedisError as error:
            failure = error
        time.sleep(0.05)
    raise AssertionError(f"timed out waiting until {description}") from failure


def create_certificate(test: unittest.TestCase) -> Path:
    """Returns a self-signed certificate. Its key is beside it."""
    path = Path(test.enterContext(tempfile.TemporaryDirectory())) / "redis.crt"
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", f"{path}.key"]
    names = ["-subj", f"/CN={HOST}", "-addext", f"subjectAltName=DNS:{HOST}"]
    subprocess.run(["openssl", "req", "-x509", *key, *names, "-out", path], capture_output=True, check=True)
    return path


class Server:
    """Runs until the test ends."""

    def __init__(
        self, test: unittest.TestCase, port: int, *flags: str, address: str = "127.0.0.1", tls: Path | None = None
    ) -> None:
        self.port = port
        self.url = f"{'rediss' if tls else 'redis'}://default:{PASSWORD}@{HOST if tls else address}:{port}"
        command = ["redis-server", "--bind", address, "--port", "0" if tls else str(port), "--save", ""]
        command += ["--requirepass", PASSWORD, "--masterauth", PASSWORD, "--repl-diskless-sync-delay", "0"]
        if tls:
            command += ["--tls-port", str(port), "--tls-cert-file", str(tls), "--tls-key-file", f"{tls}.key"]
            command += ["--tls-ca-cert-file", str(tls), "--tls-auth-clients", "no"]
            command += ["--tls-cluster", "yes", "--tls-replication", "yes"]
        folder = test.enterContext(tempfile.TemporaryDirectory())
        self.process = subprocess.Popen([*command, *flags], cwd=folder, stdout=subprocess.DEVNULL)
        test.addCleanup(self.kill)
        self.client: Any = Redis.from_url(self.url + (f"?ssl_ca_certs={tls}" if tls else ""), decode_responses=True)
        test.addCleanup(self.client.close)
        wait_for("Redis answers", self.client.ping)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def cluster(self, *args: object) -> Any:
        return self.client.execute_command("CLUSTER", *args)


class Cluster:
    """Uses TLS and `volatile-lru`."""

    def __init__(self, test: unittest.TestCase, shards: int, *flags: str, certificate: Path | None = None) -> None:
        self.test, self.flags = test, flags
        self.certificate = certificate or create_certificate(test)
        self.nodes: list[Server] = []
        for shard in range(shards):
            self.add_node().cluster("ADDSLOTS", *range(SLOTS * shard // shards, SLOTS * (shard + 1) // shards))
        self.wait_until_ready()

    def add_node(self) -> Server:
        number = len(self.nodes)
        address = f"127.0.0.{10 + number}"
        flags = ["--cluster-enabled", "yes", "--cluster-announce-ip", address, "--bind", "127.0.0.1", address]
        flags += ["--maxmemory-policy", "volatile-lru", *self.flags]
        node = Server(self.test, FIRST_PORT + number, *flags, tls=self.certificate)
        node.cluster("SET-CONFIG-EPOCH", number + 1)
        for other in self.nodes:
            node.cluster("MEET", "127.0.0.1", other.port)
        self.nodes.append(node)
        return node

    def wait_until_ready(self) -> None:
        def is_ready(node: Server) -> bool:
            return "cluster_state:ok" in node.cluster("INFO") and node.cluster("NODES").count("127.0.0.1:") == 0

        wait_for("the cluster is ready", lambda: all(map(is_ready, self.nodes)))

    def add_replica(self, primary: Server) -> Server:
        replica, name = self.add_node(), primary.cluster("MYID")
        wait_for("the replica knows its primary", lambda: replica.cluster("REPLICATE", name))
        wait_for("the replica is in sync", lambda: replica.client.info()["master_link_status"] == "up")
        wait_for("all know the replica", lambda: all(node.cluster("REPLICAS", name) for node in self.nodes))
        return replica

    def owner(self, key: str) -> Server:
        slot = self.nodes[0].cluster("KEYSLOT", key)
        [port] = (primary[1] for first, last, primary, *_ in self.nodes[0].cluster("SLOTS") if first <= slot <= last)
        return self.nodes[int(port) - FIRST_PORT]
