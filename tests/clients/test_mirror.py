"""Runs deploy/examples/mirror against three nodes and `redis-server`, through an agent with the role `viewer`."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from redis import Redis, RedisError

from tests.sdk.scenarios.cluster import BINARY, HUB_A, HUB_B, KEY, WAIT_SECONDS, WORK, registry, wait_until

from .cluster import AGENT_PORT, TOKEN, Scenario, agent, berth, create_devices, find_leader, grant, nodes, start_nodes

MIRROR = str(Path(__file__).parents[2] / "deploy/examples/mirror/mirror.py")
# As a pattern, this prefix matches BYSTANDER, and not itself.
PREFIX = "m[x]*?\\:"
BYSTANDER = "mxyz:key"
STATE = f"_mirror/{PREFIX}"
ODD_IDS = ["007", "1e3", "token", "Token", "*", "a?b", "-x", "it's;$HOME,(%2F)#=@:+!", "x" * 128]
# Runs the mirror, and kills it after the given number of its transactions.
KILL_AFTER = """
import os, runpy, sys, redis.client
left, execute = int(sys.argv.pop(1)), redis.client.Pipeline.execute
def counted(pipeline):
    global left
    assert len(pipeline) <= 1001, "the batch is too large"
    execute(pipeline)
    left -= 1
    if not left:
        os.kill(os.getpid(), 9)
redis.client.Pipeline.execute = counted
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""
os.environ |= {"BERTH_AGENT": f"127.0.0.1:{AGENT_PORT}", "REDIS_URL": "redis://default:secret@127.0.0.1:7479"}
redis: Any = Redis.from_url(os.environ["REDIS_URL"], decode_responses=True)
_numbers = itertools.count()


def setUpModule() -> None:
    grant({TOKEN: ["viewer"]})
    with (WORK / "server.toml").open("a") as settings:
        settings.write("[store]\nhistory_mib = 1\n")
    kill_nodes()
    start_nodes()
    add(ODD_IDS)


def kill_nodes() -> None:
    for node in nodes.values():
        node.kill()


def add(devices: list[str], **fields: object) -> list[str]:
    rows = (json.dumps({"device_id": device, "hub": HUB_A, **fields}) for device in devices)
    (WORK / "new.jsonl").write_text("\n".join(rows))
    berth("import", f"{WORK}/new.jsonl")
    return devices


def new_ids(count: int) -> list[str]:
    return [f"extra-{next(_numbers)}" for _ in range(count)]


def remove(devices: list[str]) -> None:
    (WORK / "old.txt").write_text("\n".join(devices))
    berth("device", "remove", f"--ids-file={WORK}/old.txt", "--yes")


def exported() -> dict[str, str]:
    return {row["device_id"]: row["hub"] for row in berth("export", "--format=json") if row["status"] == "ASSIGNED"}


def mirrored() -> dict[str, str]:
    keys = [key for key in redis.keys("*") if key.startswith(PREFIX)]
    return {key.removeprefix(PREFIX): hub for key, hub in zip(keys, redis.mget(keys), strict=True)}


def is_redis_up() -> bool:
    try:
        return bool(redis.ping())
    except RedisError:
        return False


def run(*args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *args], capture_output=True, text=True, timeout=WAIT_SECONDS)


def run_and_kill(writes: int) -> str:
    """Returns the mirror's log."""
    result = run("-c", KILL_AFTER, str(writes), MIRROR, PREFIX)
    assert result.returncode == -signal.SIGKILL, result.stderr
    return result.stderr


class WithRedis(Scenario):
    def setUp(self) -> None:
        super().setUp()
        self.log = WORK / "mirror.log"
        self.log.write_text("")
        (WORK / "dump.rdb").unlink(missing_ok=True)
        self.start_redis()

    def start(self, log: Path, *command: str) -> subprocess.Popen[bytes]:
        with log.open("a") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output, cwd=WORK)
        self.addCleanup(self.kill, process)
        return process

    def kill(self, process: subprocess.Popen[bytes]) -> None:
        process.kill()
        process.wait()

    def start_redis(self) -> None:
        flags = ["--port", "7479", "--save", "", "--requirepass", "secret"]
        self.server = self.start(WORK / "redis.txt", "redis-server", *flags)
        wait_until("Redis answers", is_redis_up)


class Mirroring(WithRedis):
    def setUp(self) -> None:
        super().setUp()
        redis.set(BYSTANDER, "kept")
        self.start_mirror()
        self.expect_export()

    def start_mirror(self) -> None:
        self.mirror = self.start(self.log, sys.executable, MIRROR, PREFIX)

    def expect_export(self) -> dict[str, str]:
        def is_equal() -> bool:
            self.assertIsNone(self.mirror.poll(), self.log.read_text())
            return bool(redis.hget(STATE, "token")) and mirrored() == exported()

        wait_until("Redis equals the export", is_equal)
        return mirrored()

    def expect_log(self, text: str) -> None:
        wait_until(f"the mirror logs {text}", lambda: text in self.log.read_text())

    def expect_listings(self, count: int) -> None:
        self.assertEqual(self.log.read_text().count("listing all devices"), count, self.log.read_text())

    def expect_hub(self, devices: list[str], hub: str) -> None:
        wait_until(f"the keys name {hub}", lambda: {redis.get(PREFIX + device) for device in devices} == {hub})
        self.expect_export()

    def migrate(self, devices: list[str], *flags: str) -> str:
        berth("migrate", "create", *devices, f"--to={HUB_B}", *flags)
        name = str(berth("migrate", "list")[-1]["name"])
        berth("migrate", "start", name, "--accept-no-lever")
        return name

    def test_handover_and_rollback_survive_a_killed_leader(self) -> None:
        devices = ["unit-000000", "unit-000001"]
        migration = self.migrate(devices, "--nudge=reprovision")
        nodes[wait_until("a node leads", find_leader)].kill()
        self.expect_hub(devices, HUB_B)
        start_nodes()
        berth("migrate", "rollback", migration)
        self.expect_hub(devices, HUB_A)
        self.expect_listings(1)

    def test_cut_over_and_rollback_survive_a_killed_mirror(self) -> None:
        disabled, *devices = add(new_ids(1500))
        berth("device", "assign", disabled, "--status=disabled", "--mapping-only")
        before = self.expect_export()
        self.kill(self.mirror)
        migration = self.migrate([disabled, *devices], "--cut-over")
        wait_until("the lookups switch", lambda: exported()[devices[0]] == HUB_B)
        # One revision exceeds a batch, so a kill can leave a part of it.
        wait_until("a batch is written", lambda: run_and_kill(2) and mirrored() != before)
        self.assertNotEqual(mirrored(), exported())
        self.start_mirror()
        self.expect_hub(devices, HUB_B)
        berth("migrate", "rollback", migration)
        self.expect_hub(devices, HUB_A)
        self.expect_listings(1)

    def expect_status(self, device: str, status: str) -> None:
        def has_status() -> bool:
            subprocess.run([BINARY, "reconcile", "device", device], capture_output=True, timeout=WAIT_SECONDS)
            return bool(berth("device", "get", device)["status"] == status)

        wait_until(f"the device is {status}", has_status)
        self.assertEqual(device in self.expect_export(), status == "ASSIGNED")

    def test_disabled_and_retired_devices_have_no_key(self) -> None:
        [device] = create_devices(1)
        self.expect_status(device, "ASSIGNED")
        hub = registry(HUB_A)
        hub.update_device_with_sas(device, "*", KEY, KEY, "disabled")
        self.expect_status(device, "DISABLED")
        hub.update_device_with_sas(device, "*", KEY, KEY, "enabled")
        self.expect_status(device, "ASSIGNED")
        hub.delete_device(device)
        self.expect_status(device, "UNASSIGNED")

    def test_odd_ids_are_written_and_removed_as_text(self) -> None:
        self.assertLessEqual(set(ODD_IDS), set(mirrored()))
        remove(["*", "token"])
        self.assertLessEqual(set(ODD_IDS) - {"*", "token"}, set(self.expect_export()))
        add(ODD_IDS)
        remove(ODD_IDS)
        self.assertFalse(set(ODD_IDS) & set(self.expect_export()))
        add(ODD_IDS)

    def test_expired_position_is_listed_again_despite_a_kill_after_each_write(self) -> None:
        removed = add(new_ids(1200))
        self.expect_export()
        self.kill(self.mirror)
        remove(removed)
        labels = {f"label-{number}": "x" * 60 for number in range(7)}
        rows = [{"device_id": id, "hub": HUB_A, "labels": labels | {"own": id}} for id in new_ids(3000)]
        (WORK / "large.jsonl").write_text("\n".join(map(json.dumps, rows)))
        berth("import", f"{WORK}/large.jsonl")
        remove([str(row["device_id"]) for row in rows])
        watch = [BINARY, "watch", "--stop-at-head", f"--after={redis.hget(STATE, 'token')}"]
        wait_until("the position expires", lambda: subprocess.run(watch, capture_output=True).returncode)
        redis.hset(f"{PREFIX}not an ID", "field", "value")
        expected, before = exported(), mirrored()
        kept = set(expected) & set(before)
        errors, sizes = "", []
        for writes in range(1, 20):
            errors += run_and_kill(writes)
            keys = mirrored()
            sizes.append(len(keys))
            self.assertLessEqual(kept, set(keys))
            if redis.hget(STATE, "token"):
                break
        self.assertEqual(keys, expected)
        self.assertIn("HISTORY_TRIMMED", errors)
        self.assertTrue(any(len(expected) < size < len(before) for size in sizes), f"no kill in the prune: {sizes}")
        self.assertEqual(redis.get(BYSTANDER), "kept")

    def test_restore_is_listed_again(self) -> None:
        [returned] = add(new_ids(1))
        berth("backup", f"--out={WORK}/backup.berth")
        [lost] = add(new_ids(1))
        remove([returned])
        self.assertIn(lost, self.expect_export())
        kill_nodes()
        for name in nodes:
            shutil.rmtree(WORK / name)
        berth("restore", f"{WORK}/backup.berth", f"--data-dir={WORK}/n1", f"--tls={WORK}/certs/node")
        start_nodes()
        self.addCleanup(berth, "reconcile", "resume", "--reason=test")
        self.expect_log("TOKEN_BEFORE_RESTORE")
        keys = self.expect_export()
        self.assertIn(returned, keys)
        self.assertNotIn(lost, keys)

    def test_redis_that_loses_data_is_filled_again(self) -> None:
        redis.save()
        add(new_ids(1))
        self.expect_export()
        # The mirror sees no error of this restart, which returns to the saved keys.
        self.mirror.send_signal(signal.SIGSTOP)
        self.kill(self.server)
        self.start_redis()
        self.mirror.send_signal(signal.SIGCONT)
        add(new_ids(1))
        self.expect_export()
        self.expect_listings(1)
        self.kill(self.server)
        add(new_ids(1))
        self.expect_log("Connection refused")
        (WORK / "dump.rdb").unlink()
        self.start_redis()
        self.expect_export()

    def test_full_redis_delays_the_token_too(self) -> None:
        redis.config_set("maxmemory", 1)
        add(new_ids(1))
        self.expect_log("maxmemory")
        redis.config_set("maxmemory", 0)
        self.expect_export()

    def test_outage_keeps_the_keys_and_fails_a_comparison(self) -> None:
        before = mirrored()
        self.assertEqual(run(MIRROR, "--compare", PREFIX).returncode, 0)
        kill_nodes()
        result = run(MIRROR, "--compare", PREFIX)
        self.assertEqual((result.returncode, result.stdout), (2, ""), result.stderr)
        self.expect_log("cannot follow Berth")
        self.assertEqual(mirrored(), before)
        agent.kill()
        start_nodes()
        add(new_ids(1))
        agent.start()
        self.expect_export()
        self.expect_listings(1)

    def test_refused_role_ends_the_mirror(self) -> None:
        self.addCleanup(grant, {TOKEN: ["viewer"]})
        grant({TOKEN: ["lookup"]})
        self.assertEqual(self.mirror.wait(WAIT_SECONDS), 2)
        self.assertIn("viewer", self.log.read_text())
        self.assertEqual(mirrored(), exported())


class OldCache(WithRedis):
    def setUp(self) -> None:
        super().setUp()
        self.hubs = exported()
        redis.mset({PREFIX + device: hub for device, hub in self.hubs.items()} | {BYSTANDER: "kept"})

    def test_first_start_refuses_a_used_prefix(self) -> None:
        changes = redis.info()["rdb_changes_since_last_save"]
        for prefix in (PREFIX, "", "_"):
            result = run(MIRROR, prefix)
            self.assertEqual(result.returncode, 2)
            self.assertIn("choose", result.stderr)
        self.assertEqual(redis.info()["rdb_changes_since_last_save"], changes)

    def test_comparison_lists_both_directions_and_changes_nothing(self) -> None:
        names = [
            "HUB-A",
            "Hub-A.Azure-Devices.NET",
            "hub-a.SERVICE.azure-devices.net",
            "hub-a.device.azure-devices.net",
        ]
        others = ["hub-b", "hub-a.azure-devices.us", "hub", ""]
        *devices, absent, hashed = add(new_ids(10))
        [disabled] = add(new_ids(1), status="DISABLED")
        cached = dict(zip(devices, names + others, strict=True)) | dict.fromkeys([disabled, "gone", "a b"], HUB_A)
        redis.mset({PREFIX + device: hub for device, hub in cached.items()})
        redis.hset(PREFIX + hashed, "hub", HUB_A)
        redis.set(PREFIX.encode() + b"\xff", b"\xfe")
        changes = redis.info()["rdb_changes_since_last_save"]
        result = run(MIRROR, "--compare", PREFIX)
        self.assertEqual(result.returncode, 1, result.stderr)
        rows = [(row["device_id"], row["difference"]) for row in map(json.loads, result.stdout.splitlines())]
        expected = [(device, "OTHER_HUB") for device in devices[len(names) :]]
        expected += [(absent, "ONLY_IN_BERTH"), (disabled, "ONLY_IN_REDIS"), ("gone", "ONLY_IN_REDIS")]
        expected += [(hashed, "NOT_A_STRING"), ("a b", "NOT_A_DEVICE_ID"), ("\udcff", "NOT_A_DEVICE_ID")]
        self.assertCountEqual(rows, expected)
        self.assertEqual(redis.info()["rdb_changes_since_last_save"], changes)

    def test_comparison_omits_a_difference_that_ends(self) -> None:
        redis.set(f"{PREFIX}007", HUB_B)
        comparison = self.start(self.log, sys.executable, MIRROR, "--compare", PREFIX)
        # The search for absent keys follows the first check of the values.
        wait_until("the first check has ended", lambda: "cmdstat_exists" in redis.info("commandstats"))
        redis.set(f"{PREFIX}007", HUB_A)
        self.assertEqual(comparison.wait(WAIT_SECONDS), 0, self.log.read_text())
