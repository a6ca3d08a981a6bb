"""Keeps the Redis key PREFIX + ID, with the hub as its value, for each ASSIGNED device and for no other.

REDIS_URL and BERTH_AGENT name the servers. docs/switch.md has the set-up.
"""

import argparse
import json
import logging
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from socket import socket
from ssl import SSLCertVerificationError
from typing import Any, cast

from berth_client import Berth, BerthError, Change, Location
from redis import ConnectionPool, Redis, RedisCluster, SSLConnection
from redis.connection import parse_url
from redis.exceptions import AuthenticationError, RedisClusterException, RedisError, ResponseError, WatchError

BATCH_MAX = 1_000
SUSPECTS_MAX = 50_000
# A comparison gives a writer this long to catch up. A mirror waits as long after an error.
PAUSE_SECONDS = 2
TIMEOUT_SECONDS = 10
# A mirror that has written outlasts a refusal this long, such as while a node reloads its users.
REFUSAL_SECONDS = 60
DEVICE_ID = re.compile(r"[-.+%_#*?!(),=@$':;A-Za-z0-9]{1,128}")
HUB_NAME = re.compile(r"[-.A-Za-z0-9]*")
HASH_TAG = re.compile(r"[^{]*\{[^}]+\}")
# The next step for each error code that waiting does not mend. Any other code, such as READONLY, is an outage.
ADVICE = {
    "NOPERM": "give the user of REDIS_URL the rights in docs/reference/mirror.md",
    "EXECABORT": "check that the user of REDIS_URL may run EXEC",
    "ERR": "check that Redis has the database of REDIS_URL, and the commands in docs/reference/mirror.md",
    "DENIED": "give Redis a password, and put it in REDIS_URL",
    "WRONGTYPE": "choose another prefix, because its key under _mirror/ is not a hash",
}
Client = Redis | RedisCluster
# A hub of None means that the device must have no key.
Hubs = dict[str, str | None]


class Refusal(Exception):
    """A problem that only the user can solve."""


def read_url() -> dict[str, Any]:
    url = os.environ.get("REDIS_URL") or "redis://127.0.0.1:6379"
    defaults = {"decode_responses": True, "encoding_errors": "surrogateescape", "socket_timeout": TIMEOUT_SECONDS}
    try:
        options: dict[str, Any] = defaults | parse_url(url)  # type: ignore[no-untyped-call]
        # Only this step rejects an unknown option in the URL. It does not connect yet.
        ConnectionPool(**options).make_connection()
    except (TypeError, ValueError):
        # The error can quote the password.
        raise Refusal("REDIS_URL is invalid; use redis[s]://USER:PASSWORD@HOST:PORT, percent-encoded") from None
    return options


class ShardConnection(SSLConnection):
    """Azure's shards announce IP addresses, but their certificate names only the URL's host."""

    def _wrap_socket_with_ssl(self, sock: socket) -> Any:
        address, self.host = self.host, read_url()["host"]
        try:
            return super()._wrap_socket_with_ssl(sock)  # type: ignore[no-untyped-call]
        finally:
            self.host = address


def is_cluster(redis: Redis) -> bool:
    with redis.client() as session:  # type: ignore[no-untyped-call]
        try:
            session.cluster("SLOTS")
            return True
        except ResponseError as error:
            # Only a cluster needs this right. Without it, the answer to the login still shows the mode.
            mode = (session.connection.handshake_metadata or {}).get("mode")
            if error.status_code == "ERR" or (error.status_code == "NOPERM" and mode != "cluster"):
                return False
            raise


def connect() -> Client:
    options = read_url()
    redis = Redis.from_pool(ConnectionPool(**options))
    if not is_cluster(redis):
        return redis
    if database := options.pop("db", 0):
        raise Refusal(f"REDIS_URL names database {database} of a cluster; use database 0")
    if options.get("connection_class") is SSLConnection:
        options["connection_class"] = ShardConnection
    # The shards' addresses can all change, so each search for them starts at the URL.
    return RedisCluster(**options, dynamic_startup_nodes=False)


def diagnose(error: BaseException) -> tuple[str, str | None]:
    """Returns the cause, and the next step if it is a refusal and not an outage."""
    while isinstance(error, RedisClusterException) and (wrapped := error.__cause__ or error.__context__):
        error = wrapped
    cause = f"{type(error).__name__}: {error}".rstrip(".")
    # A server that does not know HELLO quotes its arguments.
    if password := read_url().get("password"):
        cause = cause.replace(password, "***")
    if isinstance(error, AuthenticationError):
        return cause, "check the user and the password in REDIS_URL; on Azure, enable access keys"
    if isinstance(error.__cause__, SSLCertVerificationError):
        return cause, "use the certificate's host name in REDIS_URL, and name a private CA in SSL_CERT_FILE"
    return cause, ADVICE.get(error.status_code or "") if isinstance(error, ResponseError) else None


def eviction_policy(redis: Redis) -> str | None:
    """An ACL or a provider can deny either command."""
    with suppress(ResponseError, KeyError):
        return str(redis.info("memory")["maxmemory_policy"])
    with suppress(ResponseError, KeyError):
        return str(redis.config_get("maxmemory-policy")["maxmemory-policy"])
    return None


def needs_hash_tag(prefix: str) -> Refusal:
    tagged = "{" + (re.sub("[{}]", "", prefix).rstrip(":") or "berth") + "}:"
    return Refusal(f"this Redis is clustered, so the prefix `{prefix}` needs a hash tag; use `{tagged}`")


def batches(items: Iterable[str], size: int = BATCH_MAX) -> Iterator[list[str]]:
    rest = iter(items)
    while batch := list(islice(rest, size)):
        yield batch


def scan(redis: Client, prefix: str) -> Iterator[str]:
    """Yields each key under the prefix, without the prefix."""
    pattern = re.sub(r"[][*?\\]", r"\\\g<0>", prefix) + "*"
    return (key.removeprefix(prefix) for key in redis.scan_iter(pattern, count=BATCH_MAX))


def look_up(berth: Berth, devices: list[str]) -> Hubs:
    """Returns the current hubs. The agent's fallbacks may be outdated, so they count as an outage."""
    hubs: Hubs = dict.fromkeys(devices)
    for row in berth.lookup_many(filter(DEVICE_ID.fullmatch, devices)):
        is_current = row.source == "LINEARIZABLE" if isinstance(row, Location) else row.confirmed
        if not is_current:
            raise BerthError(503, "NO_QUORUM", f"the cluster has not confirmed `{row.device_id}`; check `berth status`")
        hubs[row.device_id] = row.hub
    return hubs


class Mirror:
    """The state is a hash outside the prefix: `token` is empty during a listing, and `written` is a Unix time."""

    # In a cluster, this is the shard that has all of the mirror's keys. Its redirections count as outages.
    redis: Redis

    def __init__(self, berth: Berth, prefix: str) -> None:
        self.berth, self.prefix = berth, prefix
        self.state_key = f"_mirror/{prefix}"
        if self.state_key.startswith(prefix):
            raise Refusal(f"the prefix `{prefix}` includes the key `{self.state_key}`; choose another")
        self.state: dict[str, str] = {}
        self.cluster: RedisCluster | None = None
        self.has_written = False
        self.refused_since: float | None = None

    def run(self) -> None:
        must_list = False
        while True:
            try:
                self.reconnect()
                self.read_state()
                if must_list or not self.state.get("token"):
                    self.write({}, token="")
                    must_list = False
                self.follow()
            except (RedisError, RedisClusterException) as error:
                self.tolerate(error)
            except BerthError as error:
                if error.status in (401, 403) or error.reason in ("WRONG_CLUSTER", "INVALID_ARGUMENT"):
                    raise
                must_list = error.reason in ("HISTORY_TRIMMED", "TOKEN_BEFORE_RESTORE")
                self.refused_since = None
                logging.warning("cannot follow Berth; trying again: %s", error)
            time.sleep(PAUSE_SECONDS)

    def tolerate(self, error: Exception) -> None:
        """Raises the error if trying again cannot help."""
        code = error.status_code if isinstance(error, ResponseError) else None
        if code == "MOVED" and not self.cluster:
            # With protocol=2 in the URL, or with CLUSTER renamed, `is_cluster` cannot see the mode.
            raise Refusal(f"this cluster hides the shard of `{self.prefix}`; allow CLUSTER SLOTS for REDIS_URL's user")
        if code == "CROSSSLOT":
            # A proxy, such as that of Azure's Enterprise policy, hides its cluster until now.
            raise needs_hash_tag(self.prefix)
        cause, advice = diagnose(error)
        self.refused_since = (self.refused_since or time.monotonic()) if advice else None
        if self.refused_since and (not self.has_written or time.monotonic() - self.refused_since >= REFUSAL_SECONDS):
            raise error
        logging.warning("cannot update Redis; trying again: %s", cause)

    def reconnect(self) -> None:
        """A failover can leave the old connection open, to a server that is now a replica."""
        if self.cluster:
            self.redis.connection_pool.disconnect()
            # This also asks the known nodes, in case the URL names the one that has failed.
            self.cluster.nodes_manager.initialize()
        elif isinstance(client := connect(), Redis):
            self.redis = client
            return
        elif HASH_TAG.match(self.prefix):
            self.cluster = client
        else:
            raise needs_hash_tag(self.prefix)
        shard = self.cluster.get_node_from_key(self.state_key)  # type: ignore[no-untyped-call]
        self.redis = self.cluster.get_redis_connection(shard)

    def read_state(self) -> None:
        self.state = cast(dict[str, str], self.redis.hgetall(self.state_key))
        # After a FLUSHALL, an app can store a key before the running mirror has written its state again.
        is_first_start = not self.state and not self.has_written
        if is_first_start:
            for name in scan(self.redis, self.prefix):
                raise Refusal(f"the key {self.prefix + name!r} exists, and no mirror owns it; choose an unused prefix")
        policy = eviction_policy(self.redis)
        if policy is None:
            logging.warning("cannot read maxmemory-policy; check that it is noeviction or volatile-*")
        elif policy.startswith("allkeys-"):
            problem = f"maxmemory-policy {policy} can evict the mirror's keys; use volatile-lru or noeviction"
            if is_first_start:
                raise Refusal(problem)
            logging.warning("%s", problem)

    def follow(self) -> None:
        start = self.state["token"] or None
        logging.info("resuming" if start else "listing all devices")
        hubs: Hubs = {}
        for change in self.berth.watch(statuses=["ASSIGNED"], after=start, initial=not start):
            if change.device_id:
                hubs[change.device_id] = assigned_hub(change)
            if change.token and not self.state["token"]:
                self.write(hubs, token="")
                self.prune()
                self.write({}, change.token)
                logging.info("the listing is complete")
                hubs.clear()
            elif change.token or len(hubs) >= BATCH_MAX:
                self.write(hubs, change.token or self.state["token"])
                hubs.clear()
            if change.token:
                self.refused_since = None

    def prune(self) -> None:
        """Asks Berth instead of remembering the listing. The watch still delivers each change since that listing."""
        for devices in batches(scan(self.redis, self.prefix)):
            hubs = look_up(self.berth, devices)
            self.write({device: None for device in devices if not hubs[device]}, token="")

    def write(self, hubs: Hubs, token: str) -> None:
        """Writes atomically, and only if Redis still has the previous write. A restart or a failover can lose it."""
        state = {"token": token, "written": str(time.time())}
        with self.redis.pipeline() as transaction:
            transaction.watch(self.state_key)  # type: ignore[no-untyped-call]
            if transaction.hgetall(self.state_key) != self.state:
                raise WatchError(f"`{self.state_key}` has changed, so Redis has lost data or has another writer")
            transaction.multi()
            for device, hub in hubs.items():
                if hub:
                    transaction.set(self.prefix + device, hub)
                else:
                    transaction.unlink(self.prefix + device)
            if not hubs:
                # No device has this key. Writing it shows a missing right or hash tag before the mirror claims the
                # prefix. It also fails while the slot migrates, when `prune` may have missed keys on the other shard.
                transaction.set(self.prefix, "", xx=True)
                transaction.unlink(self.prefix)
            transaction.hset(self.state_key, mapping={"token": token, "written": state["written"]})
            transaction.execute()
        self.state, self.has_written = state, True


def assigned_hub(change: Change) -> str | None:
    return change.after.hub if change.after and change.after.status == "ASSIGNED" else None


def is_same_hub(cached: str, hub: str) -> bool:
    """Accepts the classic, device and service host names, and the hub's name in Azure."""
    cached, hub = (re.sub(r"\.(device|service)(?=\.azure-devices\.)", "", name.lower()) for name in (cached, hub))
    return cached in (hub, hub.partition(".")[0])


def differences(redis: Client, berth: Berth, prefix: str, devices: list[str]) -> Iterator[dict[str, str | None]]:
    hubs = look_up(berth, devices)
    reads = redis.pipeline(transaction=False)
    for device in devices:
        reads.type(prefix + device)
        # Unlike GET, MGET accepts any type. With one key, it stays within a slot.
        reads.execute_command("MGET", prefix + device)
    replies = reads.execute()
    for device, key_type, [cached] in zip(devices, replies[::2], replies[1::2], strict=True):
        hub = hubs[device]
        if key_type not in ("string", "none"):
            kind = "NOT_A_STRING"
        elif cached is None:
            kind = "ONLY_IN_BERTH" if hub else ""
        elif hub is None:
            kind = "ONLY_IN_REDIS" if DEVICE_ID.fullmatch(device) else "NOT_A_DEVICE_ID"
        else:
            kind = "" if is_same_hub(cached, hub) else "OTHER_HUB"
        if kind:
            # Any other value may be a connection string with a key.
            shown = cached if cached is None or HUB_NAME.fullmatch(cached) else "(not a name)"
            yield {"difference": kind, "device_id": device, "redis": shown, "berth": hub}


def suspects_in_redis(redis: Client, berth: Berth, prefix: str, seen: Counter[str]) -> Iterator[str]:
    for devices in batches(scan(redis, prefix)):
        seen["keys"] += len(devices)
        yield from (str(row["device_id"]) for row in differences(redis, berth, prefix, devices))


def suspects_in_berth(redis: Client, berth: Berth, prefix: str, seen: Counter[str]) -> Iterator[str]:
    """Yields the assigned devices that have no key."""
    for devices in batches(list_devices(berth)):
        seen["devices"] += len(devices)
        reads = redis.pipeline(transaction=False)
        for device in devices:
            reads.exists(prefix + device)
        yield from (device for device, exists in zip(devices, reads.execute(), strict=True) if not exists)


def list_devices(berth: Berth) -> Iterator[str]:
    for change in berth.watch(statuses=["ASSIGNED"], initial=True):
        if change.device_id:
            yield change.device_id
        if change.token:
            return


def compare(redis: Client, berth: Berth, prefix: str) -> int:
    """Prints each difference that a second check confirms, and returns their number."""
    count = 0
    seen: Counter[str] = Counter()
    suspects = chain(suspects_in_redis(redis, berth, prefix, seen), suspects_in_berth(redis, berth, prefix, seen))
    for group in batches(suspects, SUSPECTS_MAX):
        time.sleep(PAUSE_SECONDS)
        for devices in batches(sorted(set(group))):
            for row in differences(redis, berth, prefix, devices):
                print(json.dumps(row), flush=True)
                count += 1
    print(f"compared: {seen['keys']} keys in Redis, {seen['devices']} devices in Berth", file=sys.stderr)
    if not seen.total():
        raise Refusal(f"no key starts with `{prefix}`, and Berth is empty; check the prefix, REDIS_URL and BERTH_AGENT")
    print(f"differences: {count}", file=sys.stderr)
    return count


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Exit codes: 1 for differences, 2 for an error.")
    parser.add_argument("prefix", metavar="PREFIX", help="the text before each device ID, such as {berth}:")
    parser.add_argument("--compare", action="store_true", help="list the differences from Berth, and change nothing")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        berth = Berth(timeout=TIMEOUT_SECONDS)
        if arguments.compare:
            return 1 if compare(connect(), berth, arguments.prefix) else 0
        Mirror(berth, arguments.prefix).run()
    except (RedisError, RedisClusterException) as error:
        cause, advice = diagnose(error)
        login = "database {db} as user {username}".format_map({"db": 0, "username": "default"} | read_url())
        logging.error("cannot use Redis %s: %s; %s", login, cause, advice or "check REDIS_URL and the server")
    except (Refusal, BerthError, ValueError, OSError) as error:
        logging.error("%s", error)
    except KeyboardInterrupt:
        return 130
    return 2


if __name__ == "__main__":
    sys.exit(main())
