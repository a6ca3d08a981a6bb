"""Calls while nodes, the agent or its credentials fail."""

import time
from typing import Any

from tests.sdk.scenarios.cluster import HUB_A, HUB_B, emulator, wait_until

from .apps import LANGUAGES, Call, Load, ask_all, expect_all, outcome, submit
from .cluster import (
    DPS,
    TOKEN,
    TOKEN_FILE,
    Scenario,
    agent,
    berth,
    count_calls,
    create_devices,
    find_leader,
    grant,
    nodes,
    replace,
    start_nodes,
)


def next_change(language: str) -> Any:
    """Returns the watch's next device event."""

    def poll() -> Any:
        event = outcome(submit(language, "next"))
        assert "type" in event, f"{language}: {event}"
        return event["type"] == "device" and event

    return wait_until(f"the {language} watch has a change", poll)


class Outages(Scenario):
    def test_lookups_survive_leader_kill(self) -> None:
        [device] = create_devices(1)
        epochs = dict.fromkeys(LANGUAGES, 0)

        def look_up(language: str) -> None:
            found = outcome(submit(language, "lookup", device=device))
            assert found.get("epoch", -1) >= epochs[language], f"{language}, after epoch {epochs[language]}: {found}"
            epochs[language] = found["epoch"]

        with Load(look_up) as load:
            berth("device", "assign", device, "--hub", HUB_B, "--mapping-only")
            load.wait_for_steps(5)
            nodes[wait_until("a node leads", find_leader)].kill()
            load.wait_for_steps(5)
            epoch = berth("device", "assign", device, "--hub", HUB_A, "--mapping-only")["epoch"]
            wait_until("all see the last write", lambda: set(epochs.values()) == {epoch} or load.has_failed())

    def test_restarted_agent_serves_from_file_without_cluster(self) -> None:
        known, other = create_devices(2)
        expect_all("lookup", {"source": "LINEARIZABLE"}, device=known)
        for node in nodes.values():
            node.kill()
        agent.stop()
        agent.start()
        for language, found in ask_all("lookup", device=known).items():
            self.assertEqual((found.get("hub"), found.get("source")), (HUB_A, "LAST_KNOWN"), f"{language}: {found}")
            self.assertGreater(found["age_ms"], 0)
        for call in [Call(language, known) for language in LANGUAGES]:
            call.expect_success(HUB_A)
        for language, error in ask_all("lookup", device=other).items():
            self.assertTrue(error.get("retryable") and error["reason"] != "AGENT_UNAVAILABLE", f"{language}: {error}")

    def test_call_waits_for_agent_and_survives_its_restart(self) -> None:
        [device] = create_devices(1)
        agent.kill()
        calls = [Call(language, device, hold=1) for language in LANGUAGES]
        time.sleep(3)
        agent.start()
        for call in calls:
            call.wait_until_held()
        agent.kill()
        emulator("place", dps=DPS, registration_id=device, hub=HUB_B)
        emulator("connect", hub=HUB_B, device=device)
        before = count_calls("hub.method")[404]
        for call in calls:
            call.release()
        wait_until("the first attempts fail", lambda: count_calls("hub.method")[404] >= before + len(calls))
        agent.start()
        for call in calls:
            call.expect_success(HUB_A, HUB_B)

    def test_renewed_token_works_and_revoked_role_has_no_fallback(self) -> None:
        [device] = create_devices(1)
        renewed = TOKEN.replace("aaa", "bbb")

        def look_up(language: str) -> None:
            found = outcome(submit(language, "lookup", device=device))
            assert found.get("hub") == HUB_A, f"{language}: {found}"

        def can_watch() -> bool:
            return "type" in outcome(submit("python", "watch"))

        def restore() -> None:
            grant({TOKEN: ["report", "viewer"]})
            replace(TOKEN_FILE, TOKEN)
            agent.kill()

        self.addCleanup(restore)
        with Load(look_up) as load:
            # Only the renewed token may watch, which shows when the agent uses it.
            grant({TOKEN: ["report"], renewed: ["report", "viewer"]})
            replace(TOKEN_FILE, renewed)
            wait_until("the agent uses the renewed token", can_watch)
            grant({renewed: ["report"]})
            load.wait_for_steps(5)
        grant({renewed: []})
        expect_all("lookup", {"reason": "PERMISSION_DENIED", "retryable": False}, device=device)

    def test_watch_has_no_gap_across_node_and_agent_kills(self) -> None:
        label = "--label=watchedBy=all"

        def change(device: str) -> str:
            berth("device", "assign", device, "--hub", HUB_B, "--mapping-only", label)
            return device

        def expect_changes(*devices: str) -> None:
            for language in LANGUAGES:
                for device in devices:
                    event = next_change(language)
                    state = {"hub": HUB_B, "stamp": "s", "status": "ASSIGNED", "labels": {"watchedBy": "all"}}
                    self.assertEqual((event["device_id"], event["after"], event.get("before")), (device, state, None))

        first = change("watched#0")
        expect_all("watch", {"type": "progress"}, labels={"watchedBy": "all"}, initial=True)
        expect_changes(first)
        berth("device", "assign", "unwatched", "--hub", HUB_B, "--mapping-only")
        expect_changes(change("watched#1"))
        # One of them serves each watch.
        for name, node in nodes.items():
            node.kill()
            expect_changes(change(f"watched-without-{name}"))
            start_nodes()
        agent.kill()
        missed = [change("watched#2"), change("watched#3")]
        agent.start()
        expect_changes(*missed)

    def test_watch_resumes_before_its_first_change(self) -> None:
        expect_all("watch", {"reason": "INVALID_ARGUMENT"}, after="nonsense")
        # Some JSON libraries write an apostrophe as six bytes.
        expect_all("watch", {"type": "progress"}, devices=["late+1", *(f"{no:'>128}" for no in range(9_999))])
        agent.kill()
        for device in ("early", "late+1"):
            berth("device", "assign", device, "--hub", HUB_A, "--mapping-only")
        agent.start()
        for language in LANGUAGES:
            self.assertEqual(next_change(language)["device_id"], "late+1")
