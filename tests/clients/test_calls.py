"""Lookups and hub calls while the cluster and the agent run."""

import os
import subprocess
import sys
from pathlib import Path

from tests.sdk.scenarios.cluster import HUB_A, HUB_B, HUB_C, KEY, WORK, create_identity, emulator, registry, wait_until

from .apps import FOLDER, LANGUAGES, Call, Load, ask_all, ask_confirmed, expect_all, outcome, start_held, submit
from .cluster import AGENT_PORT, DPS, NODES, Process, Scenario, berth, count_calls, create_devices, wait_until_ready

COUNT = len(LANGUAGES)


class Lookups(Scenario):
    def test_unusual_ids_reach_their_devices(self) -> None:
        hubs = {"a:b%c#1": HUB_B, ".": HUB_A, "..": HUB_B, "%2E": HUB_C, "a+b": HUB_A, "?*!(),=@$';": HUB_C}
        for device, hub in hubs.items():
            berth("device", "assign", device, "--hub", hub, "--mapping-only")
        for device, hub in hubs.items():
            found = {"device_id": device, "hub": hub, "stamp": "s", "source": "LINEARIZABLE", "status": "ASSIGNED"}
            expect_all("lookup", found, device=device)
        create_identity(HUB_B, "a:b%c#1")
        for call in [Call(language, "a:b%c#1", action="read") for language in LANGUAGES]:
            call.expect_success(HUB_B)
        for device in ("", "a b", "x/../a+b", "é", "x" * 500_000):
            expect_all("lookup", {"reason": "INVALID_ARGUMENT", "retryable": False}, device=device)

    def test_devices_without_hub_give_typed_errors(self) -> None:
        known, disabled = create_devices(2)
        # Berth would ask Azure and enable the device again.
        registry(HUB_A).update_device_with_sas(disabled, "*", KEY, KEY, "disabled")
        berth("device", "assign", disabled, "--status=disabled", "--mapping-only")
        for device, reason in (("unknown", "DEVICE_UNKNOWN"), (disabled, "DEVICE_DISABLED")):
            expect_all("lookup", {"reason": reason, "retryable": False}, device=device)
            expect_all("with_device", {"reason": reason}, device=device, repeatable=False, only_reads=False)
        # The last three rows need a second request.
        devices = [known] * 10_000 + ["unknown", known, disabled]
        for language, rows in ask_confirmed("lookup_many", devices=devices).items():
            self.assertEqual(
                [(row["device_id"], row.get("hub"), row["status"], row.get("confirmed")) for row in rows[10_000:]],
                [
                    ("unknown", None, "UNKNOWN", True),
                    (known, HUB_A, "ASSIGNED", None),
                    (disabled, None, "DISABLED", True),
                ],
                language,
            )
        self.assertEqual(ask_all("lookup_many", devices=[]), {language: [] for language in LANGUAGES})

    def test_watch_drops_no_empty_argument(self) -> None:
        refused = {"reason": "INVALID_ARGUMENT", "retryable": False}
        expect_all("watch", refused, hub="")
        expect_all("watch", refused, after="")
        expect_all("watch", refused, devices=[], hub=HUB_A)
        expect_all("watch", refused, devices=["d"] * 10_001)
        expect_all("watch", {"type": "progress"}, labels={}, hub=HUB_A)
        # Java adds labels one at a time.
        for language in set(LANGUAGES) - {"java"}:
            self.assertIn("label: is empty", outcome(submit(language, "watch", labels={}))["message"])
        oldest = ask_confirmed("watch", after="0")
        for language in ("python", "typescript"):
            self.assertEqual(outcome(submit(language, "watch", after=0)).get("token"), oldest[language].get("token"))

    def test_wrong_address_gives_clear_error(self) -> None:
        request = {"device": "unit-000000", "timeout_ms": 300}
        expect_all("lookup", {"reason": "AGENT_UNAVAILABLE", "retryable": True}, agent="http://localhost:9/", **request)
        metrics = f"127.0.0.1:{NODES['n1'] + 2}"
        expect_all("lookup", {"reason": "INVALID_RESPONSE", "retryable": False}, agent=metrics, device="unit-000000")
        for language, error in ask_all("lookup", agent="7450", **request).items():
            self.assertIn("`7450` is not HOST:PORT", error["message"], language)

    def test_node_is_not_taken_for_agent(self) -> None:
        node = Process("plain", 7400, "server", f"--data-dir={WORK}/plain")
        node.start()
        self.addCleanup(node.kill)
        wait_until_ready(node)
        for call in [Call(language, "any", agent="127.0.0.1:7400") for language in LANGUAGES]:
            self.assertIn("127.0.0.1:7400 is a node, not an agent", outcome(call.future)["message"])
        for error in ask_all("lookup", device="any", agent=f"127.0.0.1:{NODES['n1']}").values():
            self.assertIn("is the agent, not a node", error["message"])

    def test_lookups_reuse_connections(self) -> None:
        def client_ports() -> set[str]:
            rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()]
            return {row[1] for row in rows if row[2].endswith(f":{AGENT_PORT:04X}")}

        before = client_ports()
        for _ in range(25):
            expect_all("lookup", {"hub_state": "ACTIVE"}, device="unit-000000")
        # A client can send a request before its last connection is back in the pool.
        self.assertLess(len(client_ports() - before), 20)


class HubCalls(Scenario):
    def test_callers_follow_move_in_dps_after_one_query(self) -> None:
        [device] = create_devices(1)
        calls = start_held([device] * 100, hold=1)
        emulator("place", dps=DPS, registration_id=device, hub=HUB_B)
        emulator("connect", hub=HUB_B, device=device)
        before = count_calls("dps.registration.get").total()
        for call in calls:
            call.release()
        for call in calls:
            call.expect_success(HUB_A, HUB_B)
        self.assertEqual(count_calls("dps.registration.get").total() - before, 1)

    def test_unverified_report_does_not_end_call(self) -> None:
        devices = create_devices(COUNT)
        calls = start_held(devices, hold=1, action="read")
        for device in devices:
            emulator("place", dps=DPS, registration_id=device, hub=HUB_B)
        emulator("fail_next", fault={"operation": "dps.registration.get", "status": 429, "count": COUNT})
        for call in calls:
            call.release()
        wait_until("DPS refuses a query", lambda: count_calls("dps.registration.get")[429])
        emulator("clear_faults")
        for call in calls:
            call.expect_success()
            self.assertEqual(call.hubs()[-1], HUB_B, call)

    def test_each_action_follows_move(self) -> None:
        # Python's SDK does not say why a send failed.
        cases = [(language, action) for language in LANGUAGES for action in ("read", "update")]
        cases += [(language, "send") for language in ("typescript", "csharp", "java")]
        devices = create_devices(len(cases), HUB_B)
        for call in [Call(language, devices.pop(), action=action) for language, action in cases]:
            call.expect_success(HUB_B, HUB_A)

    def test_examples_follow_move(self) -> None:
        strings = [f"HostName={hub};SharedAccessKeyName=iothubowner;SharedAccessKey={KEY}" for hub in (HUB_A, HUB_B)]
        settings = {"BERTH_AGENT": f"127.0.0.1:{AGENT_PORT}", "IOTHUB_CONNECTION_STRINGS": " ".join(strings)}
        cases = [(sys.executable, "service.py", action) for action in ("read", "update", "method")]
        cases += [("node", "service.mjs", action) for action in ("read", "update", "method", "send")]
        for (program, app, action), device in zip(cases, create_devices(len(cases)), strict=True):
            emulator("place", dps=DPS, registration_id=device, hub=HUB_B)
            emulator("connect", hub=HUB_B, device=device)
            command = [program, f"{FOLDER}/example/{app}", device, action]
            done = subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, timeout=60)
            self.assertEqual(done.returncode, 0, done)
            self.assertIn(f"retrying device `{device}` at `{HUB_B}`", done.stdout + done.stderr)

    def test_offline_device_is_not_taken_for_missing(self) -> None:
        [device] = create_devices(1)
        emulator("disconnect", hub=HUB_A, device=device)
        for call in [Call(language, device) for language in LANGUAGES]:
            call.expect_hub_error(404, HUB_A)

    def test_csharp_returns_null_for_deleted_device(self) -> None:
        [device] = create_devices(1)
        call = Call("csharp", device, hold=1, action="read")
        call.wait_until_held()
        registry(HUB_A).delete_device(device)
        call.release()
        self.assertIsNone(outcome(call.future))

    def test_throttled_send_is_retried(self) -> None:
        [device] = create_devices(1)
        for operation, count in (("hub.message.send", 1), ("hub.twin.get", 2)):
            emulator("fail_next", fault={"operation": operation, "status": 429, "code": 429001, "count": count})
        calls = [Call(language, device, hold=2, action="send") for language in ("typescript", "csharp", "java")]
        for call in calls:
            call.wait_until_held()
        for call in calls:
            call.release()
            call.expect_success(HUB_A, HUB_A)

    def test_methods_run_once_during_handover_and_cut_over(self) -> None:
        devices = [f"unit-{number:06}" for number in range(COUNT)]
        calls: list[Call] = []

        def call_method(language: str) -> None:
            call = Call(language, devices[LANGUAGES.index(language)])
            call.expect_success()
            calls.append(call)

        def wait_for_calls_at(hub: str) -> None:
            def have_arrived() -> bool:
                load.wait_for_steps(1)
                return {call.hubs()[-1] for call in {call.device: call for call in calls[:]}.values()} == {hub}

            wait_until(f"all calls succeed at {hub}", have_arrived)

        def are_connected() -> bool:
            return all(outcome(Call("python", device).future) == device for device in devices)

        def migrate(hub: str, *flags: str) -> None:
            berth("migrate", "create", *devices, f"--to={hub}", "--automatic", "--nudge=reprovision", *flags)
            wait_for_calls_at(hub)

        wait_until("the devices are connected", are_connected)
        before = count_calls("hub.method")
        with Load(call_method) as load:
            wait_for_calls_at(HUB_A)
            migrate(HUB_B)
            wait_until("the handover ends", lambda: berth("migrate", "status", "1")["phase"] == "COMPLETED")
            migrate(HUB_A, "--cut-over")
        # A hub runs nothing when it answers 404, and only that answer may cause a second attempt.
        answers = count_calls("hub.method") - before
        self.assertLessEqual(set(answers), {200, 404})
        self.assertLessEqual(sum(len(call.hubs()) - 1 for call in calls), answers[404])

    def test_hub_timeout_is_retried_only_if_repeatable(self) -> None:
        [device] = create_devices(1)
        emulator("behave", device=device, behaviour="silent")
        single = [Call(language, device) for language in LANGUAGES]
        repeatable = start_held([device] * COUNT, hold=2, repeatable=True)
        for call in single:
            call.expect_hub_error(504, HUB_A)
        emulator("behave", device=device, behaviour="echo")
        for call in repeatable:
            call.release()
            call.expect_success(HUB_A, HUB_A)

    def test_throttled_call_is_retried(self) -> None:
        emulator("fail_next", fault={"operation": "hub.method", "status": 429, "code": 429001, "count": COUNT})
        for call in start_held(create_devices(COUNT), hold=2):
            call.release()
            call.expect_success(HUB_A, HUB_A)

    def test_unreached_hub_is_retried(self) -> None:
        [device] = create_devices(1, HUB_C)
        calls = start_held([device] * COUNT, hold=1)
        berth("device", "assign", device, "--hub", HUB_A, "--mapping-only")
        for call in calls:
            call.release()
        for call in calls:
            call.expect_success(HUB_C, HUB_A)

    def test_read_uses_previous_hub(self) -> None:
        devices = create_devices(COUNT)
        for device in devices:
            berth("device", "move", device, "--to", HUB_B, "--mapping-only")
        for call in [
            Call(language, device, action="read", only_reads=True)
            for language, device in zip(LANGUAGES, devices, strict=True)
        ]:
            call.expect_success(HUB_B, HUB_A)
