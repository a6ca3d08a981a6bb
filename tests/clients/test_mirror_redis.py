"""Runs deploy/examples/mirror against clusters, failovers, eviction policies and refusals of a real Redis."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

from berth_client import Berth
from redis import RedisCluster

from tests.sdk.scenarios.cluster import HUB_A, HUB_B, WAIT_SECONDS, WORK, wait_until

from .cluster import Scenario, berth
from .redis_servers import FIRST_PORT, HOST, PASSWORD, SLOTS, Cluster, Server, wait_for
from .test_mirror import MIRROR, ODD_IDS, add, exported, new_ids, remove, run

PREFIX = "{berth}:"
STATE = f"_mirror/{PREFIX}"
REFERENCE = Path(__file__).parents[2] / "docs/reference/mirror.md"
PATIENCE_SECONDS = 6
# Runs the mirror with a shorter wait than its minute.
IMPATIENT = f"""
import sys
sys.path.insert(0, "{Path(MIRROR).parent}")
import mirror
mirror.REFUSAL_SECONDS = {PATIENCE_SECONDS}
sys.exit(mirror.main())
"""


def documented_rights(user: str) -> list[str]:
    [line] = (line for line in REFERENCE.read_text().splitlines() if line.startswith(f"ACL SETUSER {user} "))
    return line.replace(">PASSWORD", f">{PASSWORD}").split()


class WithMirror(Scenario):
    def setUp(self) -> None:
        super().setUp()
        self.enterContext(patch.dict(os.environ))
        self.log = WORK / "mirror.log"

    def use_server(self, *flags: str) -> Server:
        server = Server(self, FIRST_PORT, *flags)
        os.environ["REDIS_URL"] = server.url
        return server

    def use_cluster(self, shards: int, *flags: str) -> Cluster:
        cluster = Cluster(self, shards, *flags)
        os.environ |= {"REDIS_URL": cluster.nodes[0].url, "SSL_CERT_FILE": str(cluster.certificate)}
        return cluster

    def change_url(self, old: str, new: str) -> None:
        os.environ["REDIS_URL"] = os.environ["REDIS_URL"].replace(old, new)

    def use_documented_user(self, servers: list[Server], *changes: str) -> None:
        for server in servers:
            server.client.execute_command(*documented_rights("mirror"), *changes)
        self.change_url("default:", "mirror:")

    def start_mirror(self, prefix: str = PREFIX) -> None:
        self.prefix = prefix
        with self.log.open("w") as log:
            self.mirror = subprocess.Popen([sys.executable, "-c", IMPATIENT, prefix], stdout=log, stderr=log)
        self.addCleanup(self.stop_mirror)

    def stop_mirror(self) -> None:
        self.mirror.kill()
        self.mirror.wait()

    def expect_mirror(self, server: Server) -> None:
        """Adds a device, and waits until the server has the whole mirror."""
        add(new_ids(1))
        expected = {self.prefix + device: hub for device, hub in exported().items()}

        def is_equal() -> bool:
            self.assertIsNone(self.mirror.poll(), self.log.read_text())
            keys = server.client.keys(f"{self.prefix}*")
            hubs = dict(zip(keys, server.client.mget(keys), strict=True))
            return hubs == expected and bool(server.client.hget(f"_mirror/{self.prefix}", "token"))

        wait_for("Redis equals the export", is_equal)

    def expect_log(self, text: str, count: int = 1) -> None:
        def is_logged() -> bool:
            self.assertIsNone(self.mirror.poll(), self.log.read_text())
            return self.log.read_text().count(text) >= count

        wait_until(f"the mirror logs {text}", is_logged)

    def expect_refusal(self, arguments: list[str], *texts: str) -> None:
        result = run(MIRROR, *arguments)
        self.assertEqual((result.returncode, result.stdout), (2, ""), result.stderr)
        for text in texts:
            self.assertIn(text, result.stderr)
        for text in ("trying again", "Traceback", "differences:", PASSWORD):
            self.assertNotIn(text, result.stderr)

    def expect_both_refuse(self, *texts: str) -> None:
        self.expect_refusal([PREFIX], *texts)
        self.expect_refusal(["--compare", PREFIX], *texts)


class InCluster(WithMirror):
    def test_mirror_needs_only_the_documented_rights(self) -> None:
        cluster = self.use_cluster(2)
        self.use_documented_user(cluster.nodes)
        self.start_mirror()
        self.expect_mirror(cluster.owner(STATE))
        self.assertEqual(run(MIRROR, "--compare", PREFIX).returncode, 0)
        self.assertNotIn("WARNING", self.log.read_text())

    def test_prefix_without_a_hash_tag_is_refused(self) -> None:
        cluster = self.use_cluster(2)
        for prefix in ("berth:", "{}berth:", "{berth:", "}berth{:"):
            self.expect_refusal([prefix], "use `{berth}:`")
        self.assertEqual([node.client.dbsize() for node in cluster.nodes], [0, 0])

    def test_comparison_reads_every_shard(self) -> None:
        cluster = self.use_cluster(4)
        stale, absent, hashed = add(new_ids(3))
        hubs = exported()
        gone = [f"gone{device}"[:128] for device in ODD_IDS + new_ids(3000)]
        cached = hubs | dict.fromkeys([*gone, "{a}"], HUB_A) | {stale: HUB_B}
        del cached[absent], cached[hashed]
        with RedisCluster.from_url(cluster.nodes[0].url, ssl_check_hostname=False) as client:
            writes: Any = client.pipeline()
            for device, hub in cached.items():
                writes.set(f"hub:{device}", hub)
            writes.hset(f"hub:{hashed}", "hub", HUB_A).execute()
        result = run(MIRROR, "--compare", "hub:")
        self.assertEqual(result.returncode, 1, result.stderr)
        expected = {stale: "OTHER_HUB", absent: "ONLY_IN_BERTH", hashed: "NOT_A_STRING", "{a}": "NOT_A_DEVICE_ID"}
        rows = {row["device_id"]: row["difference"] for row in map(json.loads, result.stdout.splitlines())}
        self.assertEqual(rows, expected | dict.fromkeys(gone, "ONLY_IN_REDIS"))
        self.assertIn(f"compared: {len(cached) + 1} keys in Redis, {len(hubs)} devices in Berth", result.stderr)

    def test_comparison_fails_without_a_shard(self) -> None:
        self.use_cluster(2).nodes[1].kill()
        self.expect_refusal(["--compare", "hub:"], "ConnectionError")

    def test_certificate_for_another_host_is_refused(self) -> None:
        self.use_cluster(1)
        self.change_url(HOST, "127.0.0.1")
        self.expect_both_refuse("CERTIFICATE_VERIFY_FAILED")

    def test_other_database_is_refused(self) -> None:
        self.use_cluster(1)
        os.environ["REDIS_URL"] += "/1"
        self.expect_both_refuse("database 1")

    def test_user_who_may_not_find_the_shards_is_refused(self) -> None:
        self.use_documented_user(self.use_cluster(2).nodes, "-cluster")
        self.expect_both_refuse("NoPermissionError", "cluster")

    def test_cluster_that_shows_only_redirections_is_refused(self) -> None:
        cluster = self.use_cluster(2)
        [other] = (node for node in cluster.nodes if node is not cluster.owner(STATE))
        os.environ["REDIS_URL"] = f"{other.url}?protocol=2"
        self.use_documented_user(cluster.nodes, "-cluster")
        self.expect_refusal([PREFIX], "allow CLUSTER SLOTS")

    def expect_failover_after(self, failure: signal.Signals) -> None:
        cluster = self.use_cluster(3, "--cluster-node-timeout", "3000")
        primary = cluster.owner(STATE)
        replica = cluster.add_replica(primary)
        os.environ["REDIS_URL"] = primary.url
        self.start_mirror()
        self.expect_mirror(primary)
        primary.process.send_signal(failure)
        self.expect_mirror(replica)

    def test_failover_is_followed_when_the_node_in_the_url_dies(self) -> None:
        self.expect_failover_after(signal.SIGKILL)

    def test_failover_is_followed_when_the_node_in_the_url_hangs(self) -> None:
        self.expect_failover_after(signal.SIGSTOP)

    def test_planned_failover_is_followed(self) -> None:
        cluster = self.use_cluster(3)
        primary = cluster.owner(STATE)
        replica = cluster.add_replica(primary)
        self.start_mirror()
        self.expect_mirror(primary)
        replica.cluster("FAILOVER")
        wait_for("the roles have changed", lambda: primary.client.info()["role"] == "slave")
        self.expect_mirror(replica)
        self.assertEqual(self.log.read_text().count("listing all devices"), 1)

    def test_slot_migration_is_outlasted(self) -> None:
        cluster = self.use_cluster(2)
        source = cluster.owner(STATE)
        [target] = (node for node in cluster.nodes if node is not source)
        [removed] = add(new_ids(1))
        self.start_mirror()
        self.expect_mirror(source)
        slot = source.cluster("KEYSLOT", STATE)
        target.cluster("SETSLOT", slot, "IMPORTING", source.cluster("MYID"))
        source.cluster("SETSLOT", slot, "MIGRATING", target.cluster("MYID"))
        source.client.migrate("127.0.0.1", target.port, [PREFIX + removed], 0, 10_000, auth=PASSWORD)
        # A listing at the source would now miss the key that it must delete.
        source.client.hdel(STATE, "token")
        remove([removed])
        self.expect_log("AskError")
        source.client.migrate("127.0.0.1", target.port, source.client.keys(), 0, 10_000, auth=PASSWORD)
        for node in (target, source):
            node.cluster("SETSLOT", slot, "NODE", target.cluster("MYID"))
        self.expect_mirror(target)

    def test_unreachable_cluster_is_an_outage(self) -> None:
        cluster = self.use_cluster(2)
        self.start_mirror()
        self.expect_mirror(cluster.owner(STATE))
        for node in cluster.nodes:
            node.kill()
        self.expect_log("trying again", PATIENCE_SECONDS)
        replacement = Cluster(self, 3, certificate=cluster.certificate)
        self.expect_mirror(replacement.owner(STATE))

    def test_changed_password_ends_the_mirror(self) -> None:
        cluster = self.use_cluster(2)
        self.start_mirror()
        self.expect_mirror(cluster.owner(STATE))
        for node in cluster.nodes:
            node.client.config_set("requirepass", "other")
            node.client.client_kill_filter(_type="normal")
        self.assertEqual(self.mirror.wait(WAIT_SECONDS), 2)
        self.assertIn("check the user and the password", self.log.read_text())


class BehindOneEndpoint(WithMirror):
    """As a clustering proxy does, this Redis hides its cluster but answers CROSSSLOT."""

    def setUp(self) -> None:
        super().setUp()
        self.server = self.use_server("--cluster-enabled", "yes", "--rename-command", "CLUSTER", "HIDDEN")
        self.server.client.execute_command("HIDDEN", "ADDSLOTS", *range(SLOTS))
        wait_for("the slots are served", lambda: self.server.client.exists("key") == 0)

    def test_prefix_without_a_hash_tag_is_refused(self) -> None:
        self.expect_refusal(["berth:"], "use `{berth}:`")
        self.assertEqual(self.server.client.dbsize(), 0)

    def test_prefix_with_a_hash_tag_is_mirrored(self) -> None:
        self.start_mirror()
        self.expect_mirror(self.server)

    def test_comparison_takes_any_prefix(self) -> None:
        for device, hub in exported().items():
            self.server.client.set(f"hub:{device}", hub)
        result = run(MIRROR, "--compare", "hub:")
        self.assertEqual(result.returncode, 0, result.stderr)


class WithoutCluster(WithMirror):
    def setUp(self) -> None:
        super().setUp()
        self.server = self.use_server()
        self.redis = self.server.client

    def test_failover_that_leaves_the_connection_open_is_followed(self) -> None:
        flags = ["--replicaof", "127.0.0.1", str(FIRST_PORT), "--replica-announce-ip", "127.0.0.2"]
        replica = Server(self, FIRST_PORT, *flags, address="127.0.0.2")
        # `run` has mounted this file on /etc/hosts.
        hosts = WORK / "hosts"
        others = hosts.read_text()
        self.addCleanup(hosts.write_text, others)
        hosts.write_text(f"{others}127.0.0.1 cache.test\n")
        self.change_url("127.0.0.1", "cache.test")
        self.start_mirror()
        self.expect_mirror(replica)
        self.redis.execute_command("FAILOVER")
        self.expect_log("read only replica", PATIENCE_SECONDS)
        hosts.write_text(f"{others}127.0.0.2 cache.test\n")
        self.expect_mirror(replica)

    def test_first_start_waits_for_a_loading_redis(self) -> None:
        self.redis.mset(dict.fromkeys(new_ids(100), "x" * 2000))
        self.redis.config_set("rdbcompression", "no")
        self.redis.save()
        folder = self.redis.config_get("dir")["dir"]
        self.server.kill()
        self.start_mirror()
        self.expect_log("Connection refused")
        slowly = ["--key-load-delay", "50000", "--loading-process-events-interval-bytes", "1024"]
        self.expect_mirror(self.use_server("--dir", folder, *slowly))
        self.assertIn("BusyLoadingError", self.log.read_text())

    def test_running_mirror_keeps_its_prefix_after_a_flush(self) -> None:
        self.start_mirror()
        self.expect_mirror(self.server)
        self.redis.pipeline().flushall().set(f"{PREFIX}stray", HUB_B).execute()
        self.expect_mirror(self.server)

    def test_state_of_an_earlier_release_is_resumed(self) -> None:
        self.redis.mset({f"berth:{device}": hub for device, hub in exported().items()})
        with Berth() as client:
            token = next(change.token for change in client.watch(statuses=["ASSIGNED"], initial=True) if change.token)
        self.redis.hset("_mirror/berth:", mapping={"token": token, "written": "1799000000.5"})
        self.start_mirror("berth:")
        self.expect_mirror(self.server)
        self.assertNotIn("listing", self.log.read_text())

    def test_first_start_refuses_a_policy_that_evicts_any_key(self) -> None:
        for policy in ("allkeys-lru", "allkeys-lfu", "allkeys-random"):
            self.redis.config_set("maxmemory-policy", policy)
            self.expect_refusal([PREFIX], policy, "volatile-lru")
        self.assertEqual(self.redis.dbsize(), 0)

    def test_policy_is_read_from_the_configuration_too(self) -> None:
        self.redis.config_set("maxmemory-policy", "allkeys-lru")
        self.use_documented_user([self.server], "-info", "+config|get")
        self.expect_refusal([PREFIX], "allkeys-lru")

    def test_user_who_may_not_read_the_policy_or_the_mode_is_warned(self) -> None:
        self.redis.config_set("maxmemory-policy", "allkeys-lru")
        self.use_documented_user([self.server], "-info", "-cluster", "-command")
        self.start_mirror()
        self.expect_mirror(self.server)
        self.expect_log("cannot read maxmemory-policy")

    def test_owner_only_warns_of_the_policy(self) -> None:
        self.start_mirror()
        self.expect_mirror(self.server)
        self.stop_mirror()
        self.redis.config_set("maxmemory-policy", "allkeys-lru")
        self.start_mirror()
        self.expect_mirror(self.server)
        self.expect_log("allkeys-lru")

    def test_wrong_password_is_refused(self) -> None:
        self.change_url(PASSWORD, f"{PASSWORD}-old")
        self.expect_both_refuse("AuthenticationError", "password")

    def test_missing_password_is_refused(self) -> None:
        self.change_url(f"default:{PASSWORD}@", "")
        self.expect_both_refuse("AuthenticationError", "password")

    def test_wrong_database_is_refused(self) -> None:
        os.environ["REDIS_URL"] += "/99"
        self.expect_both_refuse("database 99")

    def test_missing_right_is_refused_before_any_write(self) -> None:
        commands = [["-set"], ["-unlink"], ["-hset"], ["-scan"], ["-watch"], ["-exec"]]
        for change in (*commands, ["resetkeys", f"~{PREFIX}*"], ["resetkeys", f"~{STATE}"]):
            with self.subTest(change):
                self.use_documented_user([self.server], *change)
                self.expect_refusal([PREFIX], "the user of REDIS_URL")
                self.assertEqual(self.redis.dbsize(), 0)

    def test_lasting_refusal_ends_a_running_mirror_after_a_wait(self) -> None:
        self.start_mirror()
        self.expect_mirror(self.server)
        refused = time.monotonic()
        self.redis.execute_command("ACL SETUSER default -set")
        add(new_ids(1))
        self.assertEqual(self.mirror.wait(WAIT_SECONDS), 2)
        self.assertGreater(time.monotonic() - refused, PATIENCE_SECONDS)
        self.assertIn("NoPermissionError", self.log.read_text().splitlines()[-1])

    def test_each_refusal_gets_its_own_wait(self) -> None:
        self.start_mirror()
        self.expect_mirror(self.server)
        started = time.monotonic()
        while time.monotonic() - started < 2 * PATIENCE_SECONDS:
            earlier = self.log.read_text().count("NoPermissionError")
            self.redis.execute_command("ACL SETUSER default -set")
            add(new_ids(1))
            self.expect_log("NoPermissionError", earlier + 1)
            self.redis.execute_command("ACL SETUSER default +set")
            self.expect_mirror(self.server)

    def test_documented_app_user_cannot_write_to_the_mirror(self) -> None:
        self.redis.execute_command(*documented_rights("app"))
        commands = [("GET", f"{PREFIX}a"), ("SET", "hub:a", "b"), ("SET", f"{PREFIX}a", "b"), ("DEL", STATE)]
        answers = [self.redis.acl_dryrun("app", *command) for command in [*commands, ("FLUSHALL",)]]
        self.assertEqual([answer == "OK" for answer in answers], [True, True, False, False, False])

    def test_comparison_of_nothing_fails(self) -> None:
        (WORK / "all.json").write_text(json.dumps(berth("export", "--format=json")))
        self.addCleanup(berth, "import", f"{WORK}/all.json")
        remove(list(exported()))
        self.expect_refusal(["--compare", "hub:"], "compared: 0 keys", "`hub:`")
