"""The Python client's own connections, HTTP parser and values."""

import asyncio
import contextlib
import dataclasses
import http.client
import json
import pickle
import re
import socket
import threading
import unittest
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from berth_client import AsyncBerth, Berth, BerthError, Location, Move

from tests.sdk.scenarios.cluster import HUB_A, HUB_B, WAIT_SECONDS, WORK, wait_until

from .cluster import AGENT_PORT, DPS, ENDPOINTS, SCOPE, TOKEN_FILE, Process, Scenario, berth, create_devices, nodes

AGENT = f"127.0.0.1:{AGENT_PORT}"
# More than all slots of `AsyncBerth`.
WAITING = 500
ROW = {"device_id": "d", "hub": HUB_A, "attempt": "first"}
BODY = json.dumps(ROW).encode()
WHOLE = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(BODY), BODY)


def serve(*responses: bytes) -> str:
    """Sends each response in single bytes on a new connection, and closes that. Returns the address."""
    listener = socket.create_server(("127.0.0.1", 0))

    def respond() -> None:
        with listener:
            for response in responses:
                with listener.accept()[0] as connection, contextlib.suppress(OSError):
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    connection.recv(65_536)
                    for byte in response:
                        connection.send(bytes([byte]))

    address = f"localhost:{listener.getsockname()[1]}"
    threading.Thread(target=respond, daemon=True).start()
    return address


async def get_hub(at: Location) -> str:
    return at.hub


class Batches(Scenario):
    def test_short_batch_rows_equal_single_lookups(self) -> None:
        devices = create_devices(3) + create_devices(2, HUB_B)
        berth("device", "assign", devices[1], "--label=ring=1")
        with Berth(AGENT, timeout=WAIT_SECONDS) as client:
            rows = client.lookup_many(["missing", *devices])[1:]
            for row, device in zip(rows, devices, strict=True):
                self.assertEqual(vars(row) | {"age_ms": 0}, vars(client.lookup(device)) | {"age_ms": 0})


class Concurrency(Scenario):
    def test_calls_that_wait_for_assignment_block_nothing(self) -> None:
        [known] = create_devices(1)
        berth("device", "assign", "enrolling", "--status=enrolling")
        client = AsyncBerth(AGENT, timeout=WAIT_SECONDS)
        self.addCleanup(client.close)

        async def run() -> None:
            calls = asyncio.gather(*(client.with_device("enrolling", get_hub, timeout=300) for _ in range(WAITING)))
            await asyncio.sleep(0)
            self.assertEqual((await client.lookup(known)).hub, HUB_A)
            self.assertEqual((await client.lookup_many([known]))[0].hub, HUB_A)
            self.assertEqual(await client.with_device(known, get_hub), HUB_A)
            with self.assertRaisesRegex(BerthError, "DEVICE_ENROLLING"):
                await client.lookup("enrolling")
            await asyncio.to_thread(berth, "device", "assign", "enrolling", "--hub", HUB_A)
            self.assertEqual(await calls, [HUB_A] * WAITING)

        asyncio.run(run())

    def test_writes_beyond_the_slots_take_no_fallback(self) -> None:
        [device] = create_devices(1)
        client = AsyncBerth(AGENT, timeout=WAIT_SECONDS)
        self.addCleanup(client.close)
        asyncio.run(client.lookup(device))
        for node in nodes.values():
            node.kill()

        async def run() -> None:
            writes = (client.with_device(device, get_hub, timeout=6) for _ in range(WAITING))
            results = asyncio.gather(*writes, return_exceptions=True)
            await asyncio.sleep(0)
            self.assertEqual(await client.with_device(device, get_hub, kind="method"), HUB_A)
            for result in await results:
                self.assertTrue(isinstance(result, BerthError) and result.retryable, result)

        asyncio.run(run())

    def test_threads_with_a_loop_per_request_share_a_client(self) -> None:
        devices = create_devices(8)
        client = AsyncBerth(AGENT, timeout=WAIT_SECONDS)
        self.addCleanup(client.close)

        def look_up(device: str) -> set[str]:
            return {asyncio.run(client.lookup(device)).device_id for _ in range(250)}

        with ThreadPoolExecutor(len(devices)) as threads:
            self.assertEqual(list(threads.map(look_up, devices)), [{device} for device in devices])


class Scripted(unittest.TestCase):
    def expect_hubs(self, count: int, *responses: bytes) -> None:
        blocking = Berth(serve(*responses), timeout=WAIT_SECONDS)
        concurrent = AsyncBerth(serve(*responses), timeout=WAIT_SECONDS)
        with contextlib.closing(blocking), contextlib.closing(concurrent):
            for _ in range(count):
                self.assertEqual(blocking.lookup("d").hub, HUB_A)
                self.assertEqual(asyncio.run(concurrent.lookup("d")).hub, HUB_A)

    def test_each_framing_is_read(self) -> None:
        chunks = b"3;a=b\r\n%s\r\n%X\r\n%s\r\n0\r\nTrailer: 1\r\n\r\n" % (BODY[:3], len(BODY) - 3, BODY[3:])
        self.expect_hubs(1, WHOLE)
        self.expect_hubs(1, b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunks)
        self.expect_hubs(1, b"HTTP/1.0 200 OK\r\n\r\n" + BODY)

    def test_closed_idle_connection_is_replaced(self) -> None:
        self.expect_hubs(2, WHOLE, WHOLE)

    def test_broken_response_is_repeated(self) -> None:
        chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
        self.expect_hubs(1, WHOLE[:-1], WHOLE[:20], b"SSH-2.0\r\n\r\n", chunked + b"x\r\n", chunked + b"9\r\n{", WHOLE)

    def test_location_is_a_frozen_value_without_unknown_fields(self) -> None:
        body = json.dumps(ROW | {"move": {"migration": "m", "from": "a", "to": "b", "phase": "STAGED"}}).encode()
        found = Berth(serve(b"HTTP/1.0 200 OK\r\n\r\n" + body)).lookup("d")
        copy = Location(**vars(found))
        self.assertEqual((found, hash(found), repr(found)), (copy, hash(copy), repr(copy)))
        self.assertEqual(pickle.loads(pickle.dumps(found)), found)
        self.assertEqual((found.move, found.timeout_ms), (Move("m", "a", "b", "STAGED"), None))
        self.assertRaises(dataclasses.FrozenInstanceError, setattr, found, "hub", "other")

    def test_batch_rows_equal_constructed_locations(self) -> None:
        usual = Location("d", HUB_A, "s", "ASSIGNED", 1, 2, "ACTIVE", None, "LINEARIZABLE", 0, None)
        row = {name: value for name, value in vars(usual).items() if name not in ("timeout_ms", "doubt")}
        body = json.dumps([row, row | {"new_field": 1}]).encode()
        found = Berth(serve(b"HTTP/1.0 200 OK\r\n\r\n" + body)).lookup_many(["d", "d"])
        self.assertEqual(found, [usual, usual])
        self.assertEqual(list(map(vars, found)), [vars(usual), vars(usual)])

    def test_lookups_that_wait_for_dps_block_no_other(self) -> None:
        self.expect_lookup_beside(lambda client: client.lookup("slow"))

    def test_calls_that_wait_for_dps_block_no_lookup(self) -> None:
        self.expect_lookup_beside(lambda client: client.with_device("slow", get_hub))

    def expect_lookup_beside(self, wait: Callable[[AsyncBerth], Awaitable[Any]]) -> None:
        async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            """Never answers a single lookup of the device `slow`. As at an agent, a batch does not wait."""
            with contextlib.closing(writer), contextlib.suppress(EOFError, OSError, asyncio.CancelledError):
                head = await reader.readuntil(b"\r\n\r\n")
                if b"/slow" in head:
                    await reader.read()
                    return
                document: object = ROW
                if head.startswith(b"POST"):
                    document = [{"hub": None} if b"slow" in await reader.readuntil(b"}") else ROW]
                writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(document).encode())

        async def run() -> None:
            server = await asyncio.start_server(respond, "127.0.0.1", 0, backlog=WAITING)
            client = AsyncBerth(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", timeout=300)
            waiting = asyncio.gather(*(wait(client) for _ in range(WAITING)), return_exceptions=True)
            await asyncio.sleep(0)
            self.assertEqual((await client.lookup("d", timeout=WAIT_SECONDS)).hub, HUB_A)
            self.assertFalse(waiting.done())
            server.close()

        asyncio.run(run())


class Fallback(Scenario):
    def test_async_lookups_reach_dps_at_any_concurrency(self) -> None:
        devices = create_devices(203)
        agent = Process(
            "dps-agent",
            AGENT_PORT + 1,
            *("agent", f"--listen=127.0.0.1:{AGENT_PORT + 1}", f"--endpoints={ENDPOINTS}", f"--tls={WORK}/ca"),
            *(f"--token-file={TOKEN_FILE}", f"--dps={SCOPE}={DPS}", f"--dps-credential=file:{WORK}/dps"),
            *("--all-at=127.0.0.1:443", f"--authority-file={WORK}/azure.pem"),
        )
        agent.start()
        self.addCleanup(agent.kill)

        async def read_sources(devices: list[str]) -> list[str]:
            async with AsyncBerth(f"127.0.0.1:{agent.port}") as client:
                return [at.source for at in await asyncio.gather(*map(client.lookup, devices))]

        def has_dps_budget() -> bool:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", agent.port)) as connection:
                connection.request("GET", "/metrics")
                left = re.search(rb"dps_operations_left (\d+)", connection.getresponse().read())
            return left is not None and int(left[1]) >= 6

        asyncio.run(read_sources(devices[:200]))
        wait_until("the agent may query DPS", has_dps_budget)
        for node in nodes.values():
            node.kill()
        self.assertEqual(asyncio.run(read_sources(devices)), ["LAST_KNOWN"] * 200 + ["DPS"] * 3)
