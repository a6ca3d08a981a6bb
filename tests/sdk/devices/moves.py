"""Moves deploy/examples/device between the emulator's hubs. tests/sdk/firmware starts the services."""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from .bridge import Bridge, call, count_calls

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "deploy/examples/device"
SCOPE, DPS, DEVICE = "0ne00000001", "dps-a.azure-devices-provisioning.net", "pump-1"
A, B, C = (f"hub-{name}.azure-devices.net" for name in "abc")
ENROLLMENT = f"/enrollments/{DEVICE}?api-version=2021-10-01"
KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
# Runs the example with short delays. Every host name leads to the bridge.
LAUNCHER = """
import socket, sys
resolve = socket.getaddrinfo
socket.getaddrinfo = lambda host, port, *rest: resolve("127.0.0.1", int(sys.argv[1]), *rest)
import device
device.MAX_DELAY_SECONDS = 0.2
device.ANSWER_TIMEOUT_SECONDS = 5.0
device.main()
"""


def berth(command: str) -> Any:
    with open("commands.log", "a") as log:
        output = subprocess.check_output([os.environ["BERTH_BINARY"], *command.split(), "--timeout=60s"], stderr=log)
    return json.loads(output or "null")


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 90
    while not is_done():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


class Scenario:
    """Each check continues from the state that the previous one has left."""

    def __init__(self) -> None:
        self.bridge = Bridge("bridge.pem", "bridge.key")
        self.log = Path("device.log")
        self.hubs: list[str] = []
        self.registrations = 0
        keys = {"primaryKey": KEY, "secondaryKey": KEY}
        attestation = {"type": "symmetricKey", "symmetricKey": keys}
        enrollment = {"registrationId": DEVICE, "attestation": attestation, "iotHubs": [A]}
        status, body = call("PUT", DPS, ENROLLMENT, enrollment)
        assert status == 200, body
        berth(f"emulator assigning {DPS} 0ms")
        berth("emulator fail-next device.register 401")
        self.device = self.start()

    def start(self) -> subprocess.Popen[bytes]:
        settings = {"ID_SCOPE": SCOPE, "REGISTRATION_ID": DEVICE, "DEVICE_KEY": KEY}
        env = os.environ | settings | {"PYTHONPATH": str(EXAMPLE), "SSL_CERT_FILE": "bridge.pem"}
        with self.log.open("a") as log:
            command = [sys.executable, "-uc", LAUNCHER, str(self.bridge.port)]
            return subprocess.Popen(command, env=env, stdout=log, stderr=log)

    def stop(self) -> None:
        self.device.kill()
        self.device.wait()

    def expect(self, hub: str, registrations: int = 1) -> None:
        """Waits for the next connection, and checks the number of registration requests."""
        self.await_connection(hub)
        self.count_registrations(registrations)

    def await_connection(self, hub: str) -> None:
        self.hubs.append(hub)

        def connections() -> list[str]:
            return re.findall(r"^connected to (\S+)\n", self.log.read_text(), re.MULTILINE)

        wait_until(f"the device connects to {hub}", lambda: len(connections()) >= len(self.hubs))
        assert connections() == self.hubs, connections()

    def count_registrations(self, added: int) -> None:
        self.registrations += added
        assert len(self.bridge.registrations) == self.registrations, (self.bridge.registrations, self.registrations)

    def complete(self, migration: str, hub: str) -> None:
        # This saves the wait for the leader's next poll.
        berth(f"reconcile device {DEVICE}")
        wait_until("DPS confirms the move", lambda: berth(f"migrate status {migration}")["phase"] == "SETTLING")
        berth(f"migrate complete {migration}")
        wait_until("the migration ends", lambda: berth(f"migrate status {migration}")["phase"] == "COMPLETED")
        assert berth(f"lookup {DEVICE}")["hub"] == hub

    def first_registration_is_retried(self) -> None:
        self.expect(A, registrations=2)
        assert count_calls("device.register 401") == 1
        berth(f"device assign {DEVICE} --hub {A} --scope {SCOPE}")

    def method_moves_the_device(self) -> None:
        berth(f"migrate create {DEVICE} --to {B} --nudge reprovision")
        berth("migrate start 1")
        self.expect(B)
        assert self.bridge.method_statuses == [200]
        self.complete("1", B)

    def property_moves_the_device_once(self) -> None:
        berth(f"migrate create {DEVICE} --to {C} --nudge-property reprovision")
        berth("migrate start 2")
        self.expect(C)
        self.complete("2", C)
        twin = call("GET", C, f"/twins/{DEVICE}?api-version=2021-04-12")[1]
        assert twin["properties"]["desired"]["reprovision"] == json.loads(Path("state.json").read_text())["nudge"]

    def restart_needs_no_registration(self) -> None:
        self.stop()
        self.device = self.start()
        self.expect(C, registrations=0)

    def hub_connection_may_drop_at_any_step(self) -> None:
        # The hub accepts the connection and three subscriptions, acknowledges the twin request and answers it.
        for packet in range(6):
            self.stop()
            self.bridge.drop_before = ("hub", packet)
            self.device = self.start()
            self.expect(C, registrations=0)
            assert self.bridge.drop_before is None

    def dps_connection_may_drop_at_any_step(self) -> None:
        # DPS accepts the connection and a subscription, acknowledges the registration and answers it.
        for packet in range(4):
            self.stop()
            state = json.loads(Path("state.json").read_text())
            Path("state.json").write_text(json.dumps({"nudge": state["nudge"]}))
            self.bridge.drop_before = ("dps", packet)
            logged = len(self.log.read_text())
            self.device = self.start()
            self.await_connection(C)
            # The SDK reconnects to DPS by itself. That races with its call, which therefore fails only sometimes.
            failures = self.log.read_text()[logged:].count("registration failed")
            assert failures <= 1, failures
            has_sent_request = packet >= 2
            self.count_registrations(1 + failures if has_sent_request else 1)
            assert self.bridge.drop_before is None

    def refused_device_registers(self) -> None:
        berth(f"emulator place {DPS} {DEVICE} {B}")
        self.expect(B)
        berth(f"device assign {DEVICE} --hub {B} --mapping-only")

    def device_leaves_a_lost_hub(self) -> None:
        berth(f"evacuate {B} --to {A} --source-lost --reason outage --yes")
        wait_until("the enrollment is updated", lambda: call("GET", DPS, ENROLLMENT)[1]["iotHubs"] == [A])
        wait_until("the registration record is deleted", lambda: count_calls("dps.registration.delete 204") > 0)
        berth(f"emulator outage {B} on")
        self.expect(A)
        assert berth(f"lookup {DEVICE}")["hub"] == A

    def page_quotes_the_example(self) -> None:
        quotes = re.findall(r"```python\n(.*?)```", (ROOT / "docs/firmware.md").read_text(), re.DOTALL)
        assert quotes and all(quote in (EXAMPLE / "device.py").read_text() for quote in quotes)


def main() -> None:
    scenario = Scenario()
    checks = [
        scenario.first_registration_is_retried,
        scenario.method_moves_the_device,
        scenario.property_moves_the_device_once,
        scenario.restart_needs_no_registration,
        scenario.hub_connection_may_drop_at_any_step,
        scenario.dps_connection_may_drop_at_any_step,
        scenario.refused_device_registers,
        scenario.device_leaves_a_lost_hub,
        scenario.page_quotes_the_example,
    ]
    try:
        for check in checks:
            check()
            print(f"  ok {check.__name__.replace('_', ' ')}", flush=True)
    finally:
        scenario.stop()
    print(f"{len(checks)} passed, 0 failed")


if __name__ == "__main__":
    main()
