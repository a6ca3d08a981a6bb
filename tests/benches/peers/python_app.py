"""Runs one round of python.rs, and prints its own CPU time per device in nanoseconds."""

import random
import sys
import time
from collections.abc import Callable
from typing import Any

import redis
from berth_client import Berth

WARM_UP_CALLS = 50
# Returns the hub of each device.
Lookup = Callable[[list[str]], list[str | None]]


def connect_berth(address: str, size: int) -> Lookup:
    berth = Berth(address)
    if size == 1:
        return lambda ids: [berth.lookup(ids[0]).hub]
    return lambda ids: [row.hub for row in berth.lookup_many(ids)]


def connect_redis(address: str, size: int) -> Lookup:
    assert redis.utils.HIREDIS_AVAILABLE, "redis-py lacks hiredis; run `pip install hiredis`"
    # Its annotations allow bytes and None, whose checks would be measured too.
    client: Any = redis.Redis.from_url(f"redis://{address}", decode_responses=True)
    if size == 1:
        return lambda ids: [client.get(ids[0]).split(",")[0]]
    return lambda ids: [record.split(",")[0] for record in client.mget(ids)]


def main() -> None:
    system, address = sys.argv[1:3]
    devices, hubs, size, calls = map(int, sys.argv[3:])
    look_up = {"Berth": connect_berth, "redis-py": connect_redis}[system](address, size)
    # The names are those of fleet.rs.
    work = []
    for _ in range(calls):
        chosen = random.choices(range(devices), k=size)
        ids = [f"device-{device:09}" for device in chosen]
        work.append((ids, [f"hub-{device % hubs}.example.net" for device in chosen]))
    for ids, _ in work[:WARM_UP_CALLS]:
        look_up(ids)
    started = time.process_time_ns()
    for ids, expected in work:
        assert look_up(ids) == expected, ids
    print((time.process_time_ns() - started) / (calls * size))


if __name__ == "__main__":
    main()
