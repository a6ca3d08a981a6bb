"""The Python client's callback for headers, against a scripted agent."""

import asyncio
import contextlib
import contextvars
import unittest
from collections.abc import Callable
from typing import Any

from berth_client import AsyncBerth, Berth, Location

from tests.sdk.scenarios.cluster import WAIT_SECONDS

from .test_protocol import EVENT, FOUND, NO_QUORUM, Agent

# OpenTelemetry also keeps its span in a context variable.
TRACE = contextvars.ContextVar("trace", default="none")


def inject(headers: dict[str, str]) -> None:
    headers["traceparent"] = TRACE.get()


class Headers(unittest.TestCase):
    """Tests `Berth`. The subclass repeats each test for `AsyncBerth`."""

    kind: type[Berth | AsyncBerth] = Berth

    def connect(self, *documents: Any, callback: Callable[[dict[str, str]], object] = inject) -> Any:
        self.agent = Agent(*documents)
        self.addCleanup(TRACE.reset, TRACE.set("first"))
        client = self.kind(self.agent.address, timeout=WAIT_SECONDS, inject_headers=callback)
        self.addCleanup(client.close)
        return client

    def finish(self, call: Any) -> Any:
        return call

    def read_first(self, watch: Any) -> None:
        with contextlib.closing(watch):
            next(watch)

    def expect_traces(self, *traces: str) -> None:
        self.assertEqual([headers.get_all("traceparent") for headers in self.agent.headers], [[t] for t in traces])

    def expect_refusal(self, name: Any, value: Any) -> None:
        client = self.connect(FOUND, callback=lambda headers: headers.update({name: value}))
        with self.assertRaises(ValueError) as refusal:
            self.finish(client.lookup("d"))
        self.assertIn(repr(name), str(refusal.exception))
        self.assertNotIn("secret", str(refusal.exception))
        self.assertEqual(self.agent.requests, [])

    def test_each_lookup_has_its_callers_trace(self) -> None:
        client = self.connect(FOUND)
        self.finish(client.lookup("d"))
        TRACE.set("second")
        self.finish(client.lookup("d"))
        self.expect_traces("first", "second")

    def test_each_batch_has_the_trace(self) -> None:
        self.finish(self.connect([FOUND] * 10_000, [FOUND]).lookup_many(["d"] * 10_001))
        self.expect_traces("first", "first")

    def test_call_and_its_report_have_the_trace(self) -> None:
        def fail_once(_: Location) -> object:
            if len(self.agent.requests) == 1:
                raise RuntimeError("the hub failed")
            return asyncio.sleep(0) if self.kind is AsyncBerth else None

        self.finish(self.connect(FOUND).with_device("d", fail_once))
        self.expect_traces("first", "first")

    def test_watch_and_its_retry_have_the_trace(self) -> None:
        self.read_first(self.connect(NO_QUORUM, EVENT).watch())
        self.expect_traces("first", "first")

    def test_printable_value_arrives_unchanged(self) -> None:
        value = 'a=1, b="{c}: %s\\r\\n";\td'
        self.finish(self.connect(FOUND, callback=lambda headers: headers.update(baggage=value)).lookup("d"))
        self.assertEqual(self.agent.headers[0]["baggage"], value)

    def test_invalid_value_is_refused(self) -> None:
        for value in ("secret\r\nHost: other", "secret\n", "secret\r", "secret\0", "secret\x7f", "secret\x85", None):
            with self.subTest(value):
                self.expect_refusal("baggage", value)

    def test_invalid_name_is_refused(self) -> None:
        for name in ("", "a b", "a:", "Host ", "a\n", "a\r\nb", "é", b"a"):
            with self.subTest(name):
                self.expect_refusal(name, "secret")

    def test_framing_header_is_refused(self) -> None:
        for name in ("Host", "content-length", "TRANSFER-ENCODING", "Content-Type", "Connection", "Berth-Timeout-Ms"):
            with self.subTest(name):
                self.expect_refusal(name, "1")

    def test_returned_headers_are_not_silently_dropped(self) -> None:
        client = self.connect(FOUND, callback=lambda _: {"traceparent": "first"})
        with self.assertRaisesRegex(TypeError, "inject_headers"):
            self.finish(client.lookup("d"))

    def test_error_of_callback_is_not_blamed_on_agent(self) -> None:
        def fail(_: dict[str, str]) -> None:
            raise FileNotFoundError

        client = self.connect(FOUND, callback=fail)
        with self.assertRaises(FileNotFoundError):
            self.finish(client.lookup("d"))


class AsyncHeaders(Headers):
    kind = AsyncBerth

    def finish(self, call: Any) -> Any:
        return asyncio.run(call)

    def read_first(self, watch: Any) -> None:
        async def read() -> None:
            async with contextlib.aclosing(watch):
                await anext(watch)

        asyncio.run(read())
