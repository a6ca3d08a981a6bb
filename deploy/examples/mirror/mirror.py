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
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import cast

from berth_client import Berth, BerthError, Change, Location
from redis import Redis, RedisError, WatchError

BATCH_MAX = 1_000
SUSPECTS_MAX = 50_000
# A comparison gives a writer this long to catch up. A mirror waits as long after an error.
PAUSE_SECONDS = 2
TIMEOUT_SECONDS = 10
DEVICE_ID = re.compile(r"[-.+%_#*?!(),=@$':;A-Za-z0-9]{1,128}")
HUB_NAME = re.compile(r"[-.A-Za-z0-9]*")
# A hub of None means that the device must have no key.
Hubs = dict[str, str | None]


class Refusal(Exception):
    """A problem that only the user can solve."""


def batches(items: Iterable[str], size: int = BATCH_MAX) -> Iterator[list[str]]:
    rest = iter(items)
    while batch := list(islice(rest, size)):
        yield batch


def scan(redis: Redis, prefix: str) -> Iterator[str]:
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

    def __init__(self, redis: Redis, berth: Berth, prefix: str) -> None:
        self.redis, self.berth, self.prefix = redis, berth, prefix
        self.state_key = f"_mirror/{prefix}"
        if self.state_key.startswith(prefix):
            raise Refusal(f"the prefix `{prefix}` includes the key `{self.state_key}`; choose another")
        self.state: dict[str, str] = {}

    def run(self) -> None:
        must_list = False
        while True:
            try:
                self.read_state()
                if must_list or not self.state.get("token"):
                    self.write({}, token="")
                    must_list = False
                self.follow()
            except RedisError as error:
                logging.warning("cannot update Redis; trying again: %s", error)
            except BerthError as error:
                if error.status in (401, 403) or error.reason in ("WRONG_CLUSTER", "INVALID_ARGUMENT"):
                    raise
                must_list = error.reason in ("HISTORY_TRIMMED", "TOKEN_BEFORE_RESTORE")
                logging.warning("cannot follow Berth; trying again: %s", error)
            time.sleep(PAUSE_SECONDS)

    def read_state(self) -> None:
        self.state = cast(dict[str, str], self.redis.hgetall(self.state_key))
        if not self.state:
            for name in scan(self.redis, self.prefix):
                raise Refusal(f"the key {self.prefix + name!r} exists, and no mirror owns it; choose an unused prefix")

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
            transaction.hset(self.state_key, mapping={"token": token, "written": state["written"]})
            transaction.execute()
        self.state = state


def assigned_hub(change: Change) -> str | None:
    return change.after.hub if change.after and change.after.status == "ASSIGNED" else None


def is_same_hub(cached: str, hub: str) -> bool:
    """Accepts the classic, device and service host names, and the hub's name in Azure."""
    cached, hub = (re.sub(r"\.(device|service)(?=\.azure-devices\.)", "", name.lower()) for name in (cached, hub))
    return cached in (hub, hub.partition(".")[0])


def differences(redis: Redis, berth: Berth, prefix: str, devices: list[str]) -> Iterator[dict[str, str | None]]:
    hubs = look_up(berth, devices)
    reads = redis.pipeline(transaction=False)
    for device in devices:
        reads.type(prefix + device)
    reads.mget([prefix + device for device in devices])
    *types, values = reads.execute()
    for device, key_type, cached in zip(devices, types, values, strict=True):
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


def suspects_in_redis(redis: Redis, berth: Berth, prefix: str) -> Iterator[str]:
    for devices in batches(scan(redis, prefix)):
        yield from (str(row["device_id"]) for row in differences(redis, berth, prefix, devices))


def suspects_in_berth(redis: Redis, berth: Berth, prefix: str) -> Iterator[str]:
    """Yields the assigned devices that have no key."""
    for devices in batches(list_devices(berth)):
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


def compare(redis: Redis, berth: Berth, prefix: str) -> int:
    """Prints each difference that a second check confirms, and returns their number."""
    count = 0
    suspects = chain(suspects_in_redis(redis, berth, prefix), suspects_in_berth(redis, berth, prefix))
    for group in batches(suspects, SUSPECTS_MAX):
        time.sleep(PAUSE_SECONDS)
        for devices in batches(sorted(set(group))):
            for row in differences(redis, berth, prefix, devices):
                print(json.dumps(row))
                count += 1
    print(f"differences: {count}", file=sys.stderr)
    return count


def connect() -> Redis:
    url = os.environ.get("REDIS_URL") or "redis://127.0.0.1:6379"
    try:
        redis = Redis.from_url(
            url, decode_responses=True, encoding_errors="surrogateescape", socket_timeout=TIMEOUT_SECONDS
        )
        # Only this step rejects an unknown option in the URL. It does not connect yet.
        redis.connection_pool.make_connection()
        return redis
    except (TypeError, ValueError):
        # The error can quote the password.
        raise Refusal("REDIS_URL is invalid; use redis[s]://USER:PASSWORD@HOST:PORT, percent-encoded") from None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Exit codes: 1 for differences, 2 for an error.")
    parser.add_argument("prefix", metavar="PREFIX", help="the text before each device ID, such as berth:")
    parser.add_argument("--compare", action="store_true", help="list the differences from Berth, and change nothing")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    try:
        redis, berth = connect(), Berth(timeout=TIMEOUT_SECONDS)
        if arguments.compare:
            return 1 if compare(redis, berth, arguments.prefix) else 0
        Mirror(redis, berth, arguments.prefix).run()
    except (Refusal, BerthError, RedisError, ValueError, OSError) as error:
        logging.error("%s", error)
    except KeyboardInterrupt:
        return 130
    return 2


if __name__ == "__main__":
    sys.exit(main())
