"""Timeouts and silence, against a scripted agent."""

import asyncio
import json
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from berth_client import AsyncBerth, Berth, BerthError

from tests.sdk.scenarios.cluster import HUB_A, WAIT_SECONDS, wait_until

from .apps import LANGUAGES, Call, outcome, submit

NO_QUORUM = {"status": 503, "reason": "NO_QUORUM", "detail": "no quorum"}
ENDED = {"status": 409, "reason": "RETRIES_ENDED", "detail": "ended"}
FOUND = {"device_id": "gone", "hub": HUB_A, "attempt": "first"}
EVENT = {"type": "progress", "revision": 1, "token": "first"}


class Agent(ThreadingHTTPServer):
    """Sends one document for each request, and repeats the last. It goes silent after an event, or for None."""

    def __init__(self, *documents: Any) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.documents, self.address = documents, f"127.0.0.1:{self.server_port}"
        self.requests: list[tuple[str, int]] = []
        self.headers: list[Message] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Agent

    def do_GET(self) -> None:
        self.server.headers.append(self.headers)
        self.server.requests.append((self.path, int(self.headers["Berth-Timeout-Ms"])))
        if document := self.server.documents[: len(self.server.requests)][-1]:
            line = json.dumps(document) + "\n"
            status = document["status"] if "reason" in document else 200
            head = f"HTTP/1.1 {status} X\r\nTransfer-Encoding: chunked\r\n\r\n"
            end = "" if "type" in document else "0\r\n\r\n"
            self.wfile.write(f"{head}{len(line):x}\r\n{line}\r\n{end}".encode())

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()


class Protocol(unittest.TestCase):
    def test_silent_watch_reconnects(self) -> None:
        agents = {language: Agent(EVENT, NO_QUORUM, EVENT | {"token": "second"}) for language in LANGUAGES}
        for language, agent in agents.items():
            self.assertEqual(outcome(submit(language, "watch", agent=agent.address)).get("token"), "first")
        for language, future in {language: submit(language, "next") for language in LANGUAGES}.items():
            self.assertEqual(outcome(future).get("token"), "second", language)
            path, timeout_ms = agents[language].requests[-1]
            self.assertEqual(path, "/v1/watch?after=first")
            self.assertIn(timeout_ms, range(1, WAIT_SECONDS * 1000 + 1))

    def test_deadline_keeps_earlier_error(self) -> None:
        # A busy machine can miss the first response.
        pending = set(LANGUAGES)

        def name_quorum() -> bool:
            futures = {name: submit(name, "watch", 900, agent=Agent(NO_QUORUM, None).address) for name in pending}
            pending.difference_update(name for name in futures if outcome(futures[name])["reason"] == "NO_QUORUM")
            return not pending

        wait_until("each client names the quorum", name_quorum)

    def test_only_verified_error_is_final(self) -> None:
        refused = {"status": 500, "reason": "INTERNAL", "detail": "failed"}
        for problem, is_final in ((ENDED, True), (ENDED | {"retry_after_ms": 1000}, False), (refused, False)):
            for call in [Call(language, "gone", agent=Agent(FOUND, problem).address) for language in LANGUAGES]:
                call.expect_hub_error(404, HUB_A)
                self.assertEqual(outcome(call.future)["is_final"], is_final, call)

    def test_csharp_returns_no_unverified_null(self) -> None:
        call = Call("csharp", "gone", action="read", agent=Agent(FOUND, ENDED | {"retry_after_ms": 1000}).address)
        self.assertEqual(outcome(call.future)["reason"], "RETRIES_ENDED")

    def test_python_stops_blocked_watch(self) -> None:
        agent, stop = Agent(None), threading.Event()
        changes = ThreadPoolExecutor().submit(lambda: list(Berth(agent.address, timeout=300).watch(stop=stop)))
        wait_until("the watch connects", lambda: agent.requests)
        stop.set()
        self.assertEqual(changes.result(WAIT_SECONDS), [])

    def test_python_warns_once_and_outlives_event_loop(self) -> None:
        overloaded = NO_QUORUM | {"reason": "OVERLOADED"}
        berth = AsyncBerth(Agent(overloaded, overloaded, overloaded, NO_QUORUM).address)
        with self.assertLogs("berth_client", "WARNING") as logs:
            for _ in range(2):
                self.assertRaisesRegex(BerthError, "NO_QUORUM", asyncio.run, berth.lookup("any"))
        self.assertEqual(len(logs.output), 1)
