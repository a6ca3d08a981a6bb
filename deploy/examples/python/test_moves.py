"""Two gateways keep calling devices while the devices move, and nodes and DPS fail. See docs/test-your-service.md."""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from front_end import DeviceNotFound, DeviceOffline, Devices  # Import your gateway here.
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

BERTH = os.environ.get("BERTH_BINARY", "berth")
CASES = int(os.environ.get("CASES", "10"))
# For example, "bounded:5s" or "local".
FIRST_STEP = os.environ.get("FIRST_STEP")
DEVICES = [f"meter-{number:06}" for number in range(4)]
WAIT_SECONDS = 120
# A report waits up to four seconds for DPS, so a shorter outage could go unnoticed.
OUTAGE_SECONDS = 5
# Berth waits this long for a moving device to connect.
OFFLINE_SECONDS = 8


class Moves(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        command = [BERTH, "dev", "--nodes=3", f"--devices={len(DEVICES)}", "--random-ports", "--json"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert self.process.stdout
        self.fleet = json.loads(self.process.stdout.readline())
        self.migration = ""
        self.can_roll_back = False
        self.frozen_pid = 0
        self.newest_epochs = dict.fromkeys(DEVICES, 0)
        self.lock = threading.Lock()
        self.stopping = threading.Event()
        self.gateways = [Devices(self.fleet["endpoints"]) for _ in range(2)]
        self.pairs = [(gateway, device) for gateway in self.gateways for device in DEVICES]
        self.writes = dict.fromkeys(self.pairs, 0)
        self.method_hubs: dict[tuple[Devices, str], str] = {}
        self.pool = ThreadPoolExecutor(len(self.pairs))
        self.callers = [self.pool.submit(self.keep_calling, *pair) for pair in self.pairs]

    def call(self, gateway: Devices, device: str, verb: str, path: str = "", body: object = None) -> Any:
        """Sends a request through the gateway. Every device exists, so DeviceNotFound fails the test."""

        def send(hub: str) -> Any:
            # A real device connects later than an emulated one, so the first method at a new hub fails.
            if path == "/methods" and self.method_hubs.setdefault((gateway, device), hub) != hub:
                self.method_hubs[gateway, device] = hub
                raise DeviceOffline(f"{device} has not connected to {hub} yet")
            emulator = self.fleet["emulator"]
            headers = {"Host": hub, "Authorization": emulator["authorization"], "Content-Type": "application/json"}
            url = f"/twins/{device}{path}?api-version=2021-04-12"
            with contextlib.closing(http.client.HTTPConnection(emulator["http"], timeout=WAIT_SECONDS)) as connection:
                connection.request(verb, url, json.dumps(body) if body else None, headers)
                response = connection.getresponse()
                text = response.read()
            error = response.getheader("iothub-errorcode")
            if error == "DeviceNotOnline":
                raise DeviceOffline(f"{device} is not connected to {hub}")
            if error == "DeviceNotFound":
                raise DeviceNotFound(f"{hub} does not have {device}")
            assert response.status == 200, text
            return json.loads(text)

        if FIRST_STEP:
            return gateway.with_device(device, send, first_step=FIRST_STEP)
        return gateway.with_device(device, send)

    def check_write(self, gateway: Devices, device: str) -> None:
        """Each gateway counts its writes in a tag. The twin must still have the last one that succeeded."""
        tag = f"gateway{self.gateways.index(gateway)}"
        written = self.writes[gateway, device]
        stored = self.call(gateway, device, "GET").get("tags", {}).get(tag, 0)
        assert stored == written, f"{tag} wrote {written} to {device}, but the twin has {stored}"
        self.call(gateway, device, "PATCH", body={"tags": {tag: written + 1}})
        self.writes[gateway, device] += 1

    def check_method(self, gateway: Devices, device: str) -> None:
        """A move disconnects a device for a moment. The gateway must wait for it."""
        started = time.monotonic()
        try:
            self.call(gateway, device, "POST", "/methods", {"methodName": "ping"})
        except DeviceOffline:
            if time.monotonic() - started < OFFLINE_SECONDS:
                raise

    def check_epoch(self, gateway: Devices, device: str) -> None:
        """A read must not be older than any read that either gateway finished before it began."""
        floor = self.newest_epochs[device]
        epoch = gateway.hub_of(device).epoch
        assert epoch >= floor, f"a gateway read epoch {epoch} of {device} after epoch {floor} had been read"
        with self.lock:
            self.newest_epochs[device] = max(epoch, self.newest_epochs[device])

    def keep_calling(self, gateway: Devices, device: str) -> None:
        # The gateways have different paces, so that one notices a move before the other.
        pause = 0.2 if gateway is self.gateways[0] else 0.7
        while not self.stopping.wait(pause):
            # "Try again later" is an honest answer during a fault. `teardown` does not accept it.
            with contextlib.suppress(TimeoutError):
                self.check_epoch(gateway, device)
                self.check_write(gateway, device)
                self.check_method(gateway, device)
                self.check_epoch(gateway, device)

    @invariant()
    def check_callers(self) -> None:
        """Raises the error of a caller that has died."""
        for caller in self.callers:
            if caller.done():
                caller.result()

    @initialize(devices=st.sets(st.sampled_from(DEVICES), min_size=1), cut_over=st.booleans())
    def first_move(self, devices: set[str], cut_over: bool) -> None:
        self.move(devices, cut_over)

    @rule(devices=st.sets(st.sampled_from(DEVICES), min_size=1), cut_over=st.booleans())
    def move(self, devices: set[str], cut_over: bool) -> None:
        """Starts a handover or a cut-over. The next steps run while it is under way."""
        self.finish_migration()
        target = self.other_hub(min(devices))
        members = [device for device in sorted(devices) if self.other_hub(device) == target]
        flags = [f"--to={target}", "--nudge=reprovision"]
        if cut_over:
            flags.append("--cut-over")
        self.migration = self.berth("migrate", "create", *members, *flags)["name"]
        self.berth("migrate", "start", self.migration)
        self.can_roll_back = True

    @precondition(lambda self: self.can_roll_back)
    @rule(after_seconds=st.integers(0, 3))
    def roll_back(self, after_seconds: int) -> None:
        time.sleep(after_seconds)
        self.berth("migrate", "rollback", self.migration)
        self.can_roll_back = False

    @rule(device=st.sampled_from(DEVICES), dps_answers=st.booleans())
    def move_unannounced(self, device: str, dps_answers: bool) -> None:
        """Moves a device without Berth. While DPS is down, Berth cannot tell whether the device still exists."""
        self.finish_migration()
        self.wait_until("every device is connected", lambda: self.count_connected() == len(DEVICES))
        target = self.other_hub(device)
        if not dps_answers:
            self.berth("emulator", "outage", self.fleet["dps"], "on")
        self.berth("emulator", "place", self.fleet["dps"], device, target)
        if not dps_answers:
            time.sleep(OUTAGE_SECONDS)
            self.berth("emulator", "outage", self.fleet["dps"], "off")
        self.wait_until("a gateway's report corrects the mapping", lambda: self.other_hub(device) != target)

    @rule(fault=st.sampled_from([signal.SIGKILL, signal.SIGSTOP]), role=st.sampled_from(["LEADER", "FOLLOWER"]))
    def fail_node(self, fault: signal.Signals, role: str) -> None:
        """Kills a node, or freezes it until the next fault. Two nodes always remain."""
        if self.frozen_pid:
            os.kill(self.frozen_pid, signal.SIGCONT)
        for endpoint in self.fleet["endpoints"]:
            self.berth("lookup", DEVICES[0], f"--endpoints={endpoint}")

        def find_names() -> list[str]:
            return [node["name"] for node in self.berth("cluster", "status")["nodes"] if node["role"] == role]

        names = self.wait_until(f"a node is {role}", find_names)
        node = next(node for node in self.fleet["nodes"] if node["name"] in names)
        pid = int(Path(node["pid_file"]).read_text())
        os.kill(pid, fault)
        self.frozen_pid = pid if fault == signal.SIGSTOP else 0

    def teardown(self) -> None:
        try:
            self.finish_migration()
            self.stopping.set()
            self.pool.shutdown()
            for pair in self.pairs:
                self.check_write(*pair)
        finally:
            self.stopping.set()
            self.pool.shutdown()
            self.process.terminate()
            self.process.communicate()
            # A caller's failure comes last, so that it is the error that pytest reports.
            self.check_callers()

    def finish_migration(self) -> None:
        def status() -> Any:
            return self.berth("migrate", "status", self.migration)

        def is_confirmed() -> bool:
            members = status()["members"]
            return not any(members[phase] for phase in ("staged", "instructed", "arrived"))

        if self.can_roll_back:
            self.wait_until("the migration settles", lambda: status()["phase"] == "SETTLING")
            self.wait_until("Azure confirms every member", is_confirmed)
            self.berth("migrate", "complete", self.migration)
            self.can_roll_back = False
        if self.migration:
            self.wait_until("the migration ends", lambda: status()["phase"] in ("COMPLETED", "ROLLED_BACK"))

    def count_connected(self) -> int:
        return sum(int(hub["connected"]) for hub in self.berth("emulator", "status")["hubs"])

    def other_hub(self, device: str) -> str:
        hub = self.berth("device", "get", device)["hub"]
        return str(next(other for other in self.fleet["hubs"] if other != hub))

    def berth(self, *args: str) -> Any:
        variables = {
            "PATH": os.environ["PATH"],
            "BERTH_ENDPOINTS": ",".join(self.fleet["endpoints"]),
            "BERTH_EMULATOR_CONTROL": self.fleet["emulator"]["http"],
        }
        command = [BERTH, *args, "--json", f"--timeout={WAIT_SECONDS}s"]
        result = subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert result.returncode == 0, f"{args}: {result.stderr}"
        return json.loads(result.stdout)

    def wait_until(self, description: str, condition: Callable[[], Any]) -> Any:
        deadline = time.monotonic() + WAIT_SECONDS
        while not (result := condition()):
            self.check_callers()
            assert time.monotonic() < deadline, f"timed out waiting until {description}"
            time.sleep(0.5)
        return result


TestMoves = Moves.TestCase
# A case takes seconds and depends on timing, so Hypothesis does not shrink it.
TestMoves.settings = settings(
    max_examples=CASES,
    stateful_step_count=6,
    deadline=None,
    phases=[Phase.generate],
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)
