"""An operation's kind decides whether it is held, and whether it takes a fallback."""

import re
import unittest
from typing import Any

from tests.sdk.scenarios.cluster import HUB_A, HUB_B, create_identity, wait_until

from .apps import LANGUAGES, Call, ask_confirmed, expect_all, outcome
from .cluster import Scenario, berth, create_devices, nodes
from .test_protocol import ENDED, FOUND, Agent

HELD = {"status": 503, "reason": "DEVICE_UNVERIFIED", "detail": "the hub could lose the write", "retry_after_ms": 1000}


def call_all(device: str, **options: Any) -> list[Call]:
    return [Call(language, device, **options) for language in LANGUAGES]


class Requests(unittest.TestCase):
    def expect_query(self, expected: str, **options: Any) -> None:
        for language in LANGUAGES:
            agent = Agent(HELD)
            outcome(Call(language, "d", agent=agent.address, **options).future)
            paths = [re.sub(r"\d+$|\d+(?=&)", "N", path) for path, _ in agent.requests]
            self.assertEqual(paths, [f"/v1/lookup/d?timeout_ms=N{expected}"], language)

    def test_unstated_kind_is_not_sent(self) -> None:
        self.expect_query("", kind=None)

    def test_first_lookup_has_the_kind(self) -> None:
        for kind in ("read", "method", "message", "write"):
            self.expect_query(f"&kind={kind}", kind=kind)

    def test_first_lookup_has_the_opt_in(self) -> None:
        self.expect_query("&accept_loss=true", kind=None, accept_loss=True)

    def test_only_reads_states_a_read(self) -> None:
        for kind in (None, "read"):
            self.expect_query("&kind=read", kind=kind, only_reads=True)

    def test_only_reads_contradicts_a_write(self) -> None:
        agent = Agent(FOUND)
        for call in call_all("d", agent=agent.address, kind="write", only_reads=True):
            self.assertIn("contradicts the kind", outcome(call.future)["message"], call)
        self.assertEqual(agent.requests, [])

    def test_held_retry_is_temporary(self) -> None:
        held = ENDED | {"retry_after_ms": 5000}
        for call in [Call(name, "gone", action="update", agent=Agent(FOUND, held).address) for name in LANGUAGES]:
            self.assertFalse(outcome(call.future)["is_final"], call)


class Doubt(Scenario):
    def setUp(self) -> None:
        """Switches lookups to a copy that the device does not use."""
        super().setUp()
        [self.device] = create_devices(1)
        create_identity(HUB_B, self.device)
        accept = "--accept=TWIN_OVERWRITTEN"
        berth("migrate", "create", self.device, f"--to={HUB_B}", "--automatic", "--cut-over", accept)
        wait_until("lookups switch", lambda: berth("lookup", self.device)["hub"] == HUB_B)
        expect_all("lookup", {"hub": HUB_B}, device=self.device)

    def test_lookups_show_the_doubt(self) -> None:
        expect_all("lookup", {"hub": HUB_B, "doubt": "SWITCHED"}, device=self.device)
        for language, rows in ask_confirmed("lookup_many", devices=[self.device, "unit-000000"]).items():
            self.assertEqual([row.get("doubt") for row in rows], ["SWITCHED", None], language)

    def test_held_write_is_temporary(self) -> None:
        for call in call_all(self.device, action="update", timeout_ms=8000):
            error = outcome(call.future)
            self.assertEqual(call.hubs(), [], call)
            self.assertEqual((error["reason"], error["retryable"]), ("DEVICE_UNVERIFIED", True), call)
            self.assertIn(HUB_B, error["message"], call)

    def test_opt_in_is_not_held(self) -> None:
        for call in call_all(self.device, action="update", accept_loss=True):
            call.expect_success(HUB_B)


class WithoutQuorum(Scenario):
    def setUp(self) -> None:
        super().setUp()
        [self.device] = create_devices(1)
        expect_all("lookup", {"source": "LINEARIZABLE"}, device=self.device)
        for node in nodes.values():
            node.kill()

    def test_write_and_message_take_no_fallback(self) -> None:
        writes = call_all(self.device, action="update", timeout_ms=5000)
        for call in writes + call_all(self.device, action="send", timeout_ms=5000):
            error = outcome(call.future)
            self.assertEqual(call.hubs(), [], call)
            self.assertTrue(error["retryable"] and error["reason"] != "AGENT_UNAVAILABLE", call)

    def test_read_and_method_take_a_fallback(self) -> None:
        for call in call_all(self.device, action="read", only_reads=True) + call_all(self.device):
            call.expect_success(HUB_A)

    def test_opt_in_takes_a_fallback(self) -> None:
        for call in call_all(self.device, action="update", accept_loss=True):
            call.expect_success(HUB_A)
