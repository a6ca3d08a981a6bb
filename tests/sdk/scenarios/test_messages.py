"""Sends, refusals, credentials and feedback."""

import time
from itertools import product

from .apps import SDKS, App, Message, SdkError
from .cluster import (
    GATEWAY,
    HUB_A,
    HUB_B,
    ISSUER,
    KEY,
    WAIT_SECONDS,
    create_device,
    emulator,
    queued,
    registry,
    wait_until,
)
from .scenario import Scenario


class Sends(Scenario):
    def test_every_transport_and_credential_delivers_once(self) -> None:
        devices = {hub: create_device(hub, "Odd#%+:id") for hub in (HUB_A, HUB_B)}
        tokens = {HUB_A: "emulated-access-token", GATEWAY: ISSUER.issue()}
        for sdk, host, websockets, entra in product(SDKS, tokens, (False, True), (False, True)):
            with self.subTest(sdk=sdk, host=host, websockets=websockets, entra=entra):
                app = self.app(sdk, host, websockets=websockets, token=tokens[host] if entra else None)
                for hub, body in product(devices if host == GATEWAY else [host], ("grüße\0", "x" * 63 * 1024)):
                    self.assert_queued(app.send(Message(devices[hub], body, {"kind": "a b&c"})), hub)

    def test_device_id_is_decoded_once(self) -> None:
        # Python does not encode IDs, so it cannot address this device at a hub either.
        self.assert_queued(self.app("node").send(Message(create_device(HUB_B, "odd%41"))), HUB_B)

    def test_burst_on_new_client_is_delivered(self) -> None:
        # Node attaches a link for each send that starts before its first link is ready.
        app, devices = self.app("node"), [create_device(hub) for hub in (HUB_A, HUB_B) * 2]
        app.call("disable_retries")
        for send in [app.start_send(Message(device)) for device in devices * 50]:
            send.result(WAIT_SECONDS)
        self.assertEqual([len(queued(device)) for device in devices], [50] * 4)

    def test_refusal_leaves_client_usable(self) -> None:
        device, full = create_device(HUB_A), create_device(HUB_A)
        filler = self.app("node")
        for _ in range(50):
            filler.send(Message(full))
        refusals = {
            "DeviceNotFoundError": Message("unknown"),
            "DeviceMaximumQueueDepthExceededError": Message(full),
            "MessageTooLargeError": Message(device, "x" * 65 * 1024),
        }
        for sdk, host in product(SDKS, (HUB_A, GATEWAY)):
            app = self.app(sdk, host)
            for error, message in refusals.items():
                with self.subTest(sdk=sdk, host=host, error=error):
                    self.assert_refused(app, message, error)
                    self.assert_queued(app.send(Message(device)), HUB_A)
        purge = registry(GATEWAY).protocol.cloud_to_device_messages.purge_cloud_to_device_message_queue
        self.assertEqual(purge(full).total_messages_purged, 50)

    def test_huge_message_fails_alone(self) -> None:
        device = create_device(HUB_A)
        for host, websockets in ((HUB_A, False), (GATEWAY, False), (GATEWAY, True)):
            with self.subTest(host=host, websockets=websockets):
                app = self.app("node", host, websockets=websockets)
                self.assert_refused(app, Message(device, "x" * (5 << 20)), "MessageTooLargeError")
                self.assert_queued(app.send(Message(device)), HUB_A)


class Credentials(Scenario):
    def test_invalid_credential_is_refused(self) -> None:
        message, wrong_key = Message(create_device(HUB_A)), KEY.lower()
        cases = {
            "wrong key at the hub": {"host": HUB_A, "key": wrong_key},
            "wrong key": {"key": wrong_key},
            "expired token": {"token": ISSUER.issue(-10)},
            "no permission": {"token": ISSUER.issue(role="reader")},
        }
        # Python spends over a second on each refused token.
        for sdk, case in [*product(["node"], cases), *product(["python"], ["wrong key", "expired token"])]:
            with self.subTest(sdk=sdk, case=case):
                self.assert_refused(self.app(sdk, **cases[case]), message, "Unauthorized", "Auth|send failure")

    def test_only_renewed_connection_outlives_token(self) -> None:
        # Three apps must connect and renew in this time. Node stops renewing once its token has been refused.
        device, lifetime = create_device(HUB_A), 25
        # Start the SDKs before the token's lifetime begins.
        for sdk in SDKS:
            self.app(sdk).send(Message(device))
        long_token, token, expiry = ISSUER.issue(), ISSUER.issue(lifetime), time.time() + lifetime + 1
        stale, *renewed = apps = [self.app(sdk, token=token) for sdk in ("python", "python", "node")]
        renewed[-1].call("open")
        for app in apps:
            app.send(Message(device))
        for app in renewed:
            app.call("renew", long_token)
        wait_until("the first token expires", lambda: time.time() > expiry)
        self.assert_refused(stale, Message(device), "Unauthorized")
        for app in renewed:
            self.assert_queued(app.send(Message(device)), HUB_A)
        self.assertEqual(renewed[-1].call("count_disconnects"), 0)


class Feedback(Scenario):
    def deliver(self, app: App, hub: str) -> tuple[str, ...]:
        """Delivers a message to a new device and returns the expected feedback."""
        device = create_device(hub)
        emulator("connect", hub=hub, device=device)
        return device, app.send(Message(device, properties={"iothub-ack": "full"})).message_id, "Success"

    def receive(self, app: App, outcome: str | None) -> tuple[str, ...]:
        [record] = wait_until("feedback arrives", lambda: app.call("receive_feedback"))
        if outcome:
            app.call("settle_feedback", outcome)
        return record["deviceId"], record["originalMessageId"], record["statusCode"]

    def test_feedback_is_merged_from_both_hubs(self) -> None:
        for sdk, websockets in (("python", False), ("node", False), ("node", True)):
            with self.subTest(sdk=sdk, websockets=websockets):
                app = self.app(sdk, websockets=websockets)
                expected = [self.deliver(app, hub) for hub in (HUB_A, HUB_B)]
                self.assertCountEqual([self.receive(app, "complete") for _ in expected], expected)
                self.assertIsNone(app.call("receive_feedback"))
                app.close()

    def test_abandoned_feedback_returns(self) -> None:
        for sdk in SDKS:
            app = self.app(sdk, manual=True)
            expected = self.deliver(app, HUB_B)
            self.assertEqual([self.receive(app, "abandon"), self.receive(app, "complete")], [expected] * 2)
            app.close()

    def test_unsettled_feedback_reaches_next_listener(self) -> None:
        for host in (HUB_A, GATEWAY):
            expected = self.deliver(self.app("node", host), HUB_A)
            for outcome in (None, "complete"):
                app = self.app("node", host, manual=True)
                self.assertEqual(self.receive(app, outcome), expected)
                app.close()

    def test_file_notifications_are_refused(self) -> None:
        with self.assertRaisesRegex(SdkError, "filenotifications"):
            self.app("node").call("receive_file_notifications")
