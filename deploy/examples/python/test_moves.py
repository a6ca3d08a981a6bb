"""Two instances of a service call moving devices while nodes and DPS fail. See docs/test-your-service.md.

SERVICE        the command that starts one instance (default: serve.py); docs/reference/testing.md has its contract
CASES          the number of cases (default: 10)
SHRINK=1       looks for fewer steps after a failure, for about five minutes at most
START_SECONDS  how long an instance may take to get ready (default: 60)
FIRST_STEP     passed on to the service, for example bounded:5s or local
"""

import contextlib
import functools
import http.client
import json
import os
import random
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from hypothesis import HealthCheck, Phase, given, note, settings
from hypothesis import strategies as st

BERTH = os.environ.get("BERTH_BINARY", "berth")
SERVICE = os.environ.get("SERVICE") or shlex.join([sys.executable, str(Path(__file__).with_name("serve.py"))])
CASES = int(os.environ.get("CASES", "10"))
SHRINK = os.environ.get("SHRINK", "") not in ("", "0")
START_SECONDS = float(os.environ.get("START_SECONDS", "60"))
DEVICES = [f"meter-{number:06}" for number in range(4)]
WAIT_SECONDS = 120
STOP_SECONDS = 10
# A report waits up to four seconds for DPS, so a shorter outage could go unnoticed.
OUTAGE_SECONDS = 5
# Berth waits this long for a moving device to connect.
OFFLINE_SECONDS = 8
# These are below the ephemeral ports, which the system could give to another program while a service starts.
PORTS = range(20_000, 30_000)

# The name of a method, and its arguments.
Step = tuple[str, tuple[tuple[str, object], ...]]


class StartFailed(BaseException):
    """Ends the run at once. Hypothesis would repeat and shrink an `Exception`."""


class TryLater(Exception):
    """The service answered 503."""


class DeviceOffline(Exception):
    """The service answered 404103."""


@contextlib.contextmanager
def running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a command in its own process group. The guard ends that group if the test itself is killed."""
    script = f"trap '' TERM; read _; kill -TERM 0; sleep {STOP_SECONDS}; kill -KILL 0"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, process_group=0) as guard:
        try:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, process_group=guard.pid, **options)
        except OSError as error:
            guard.kill()
            raise StartFailed(f"cannot run `{command[0]}` in {Path.cwd()}: {error.strerror}") from None
        with process:
            try:
                yield process
            finally:
                process.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(STOP_SECONDS)
                os.killpg(guard.pid, signal.SIGKILL)


def find_free_port() -> int:
    # Hypothesis seeds the default generator, so parallel runs would choose the same ports.
    for port in random.SystemRandom().sample(PORTS, 100):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise StartFailed(f"found no free port from {PORTS[0]} to {PORTS[-1]}; change PORTS in {__file__}")


class Hubs(ThreadingHTTPServer):
    """Passes one instance's requests for /HUB/PATH on to the emulator."""

    def __init__(self, emulator: dict[str, str]) -> None:
        super().__init__(("127.0.0.1", 0), HubHandler)
        self.emulator = emulator
        self.method_hubs: dict[str, str] = {}
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class HubHandler(BaseHTTPRequestHandler):
    server: Hubs

    def read_body(self) -> bytes:
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", "0")))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:size]
        self.rfile.readline()
        return body

    def answer(self) -> tuple[int, str, bytes]:
        """Returns the status, the name of the error and the body."""
        body = self.read_body()
        hub, _, path = self.path[1:].partition("/")
        # A real device connects later than an emulated one, so the first method at a new hub fails.
        if path.endswith("/methods") and self.server.method_hubs.setdefault(path, hub) != hub:
            self.server.method_hubs[path] = hub
            return 404, "DeviceNotOnline", b'{"errorCode": 404103}'
        emulator = self.server.emulator
        headers = {"Host": hub, "Authorization": emulator["authorization"], "Content-Type": "application/json"}
        with contextlib.closing(http.client.HTTPConnection(emulator["http"], timeout=WAIT_SECONDS)) as connection:
            connection.request(self.command, f"/{path}?api-version=2021-04-12", body, headers)
            response = connection.getresponse()
            return response.status, response.getheader("iothub-errorcode", ""), response.read()

    def do_GET(self) -> None:
        status, error, body = self.answer()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        if error:
            self.send_header("iothub-errorcode", error)
        self.end_headers()
        self.wfile.write(body)

    do_PATCH = do_POST = do_GET


class Service:
    """One instance of the service. `cleanup` stops it."""

    def __init__(self, command: str, fleet: dict[str, Any], cleanup: contextlib.ExitStack) -> None:
        hubs = cleanup.enter_context(Hubs(fleet["emulator"]))
        self.port = find_free_port()
        variables = {
            "PORT": str(self.port),
            "HUBS_URL": f"http://127.0.0.1:{hubs.server_port}",
            "BERTH_ENDPOINTS": ",".join(fleet["endpoints"]),
            "BERTH_AGENT": fleet["agent"],
        }
        try:
            self.process = cleanup.enter_context(running(shlex.split(command), env=os.environ | variables))
            self.wait_until_ready()
        except (AssertionError, ValueError) as error:
            raise StartFailed(f"`{command}` did not start: {error}") from None

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while True:
            try:
                self.read_epoch(DEVICES[0], timeout=START_SECONDS)
                return
            except (ConnectionError, TryLater) as error:
                if time.monotonic() > deadline:
                    advice = "listen on 127.0.0.1:$PORT, or raise START_SECONDS"
                    raise AssertionError(f"not ready after {START_SECONDS:g} s ({error}); {advice}") from None
            time.sleep(0.1)

    def read_epoch(self, device: str, timeout: float = WAIT_SECONDS) -> int:
        document = self.call("GET", f"/epochs/{device}", timeout=timeout)
        epoch = document.get("epoch")
        if type(epoch) is not int:
            raise AssertionError(f'GET /epochs/{device} must return {{"epoch": INTEGER}}, not {json.dumps(document)}')
        return epoch

    def call(self, verb: str, path: str, body: object = None, timeout: float = WAIT_SECONDS) -> dict[str, Any]:
        status, text = self.send(verb, path, body, timeout)
        summary = f"{verb} {path} returned {status} {text[:500]!r}"
        if status == 503:
            raise TryLater(summary)
        if status == 404 and "404103" in text:
            raise DeviceOffline(summary)
        if status == 404 and "404001" in text:
            raise AssertionError(f'false "device not found": {summary}')
        if status != 200:
            raise AssertionError(f"unexpected status: {summary}")
        with contextlib.suppress(ValueError):
            if isinstance(document := json.loads(text), dict):
                return document
        raise AssertionError(f"expected a JSON object: {summary}")

    def send(self, verb: str, path: str, body: object, timeout: float) -> tuple[int, str]:
        try:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=timeout)) as connection:
                if body:
                    connection.request(verb, path, json.dumps(body).encode(), {"Content-Type": "application/json"})
                else:
                    connection.request(verb, path)
                response = connection.getresponse()
                return response.status, response.read().decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            # A process closes its connections just before it exits.
            with contextlib.suppress(subprocess.TimeoutExpired):
                code = self.process.wait(0.2)
                raise AssertionError(f"the service exited with code {code}; see its captured output") from None
            raise ConnectionError(f"{verb} {path} got no answer from the service: {error}") from None


class Moves:
    """One case: a cluster, two instances of the service, and their callers."""

    def __init__(self) -> None:
        with contextlib.ExitStack() as cleanup:
            command = [BERTH, "dev", "--nodes=3", f"--devices={len(DEVICES)}", "--random-ports", "--json"]
            cluster = cleanup.enter_context(running(command, stdout=subprocess.PIPE))
            self.process_group = os.getpgid(cluster.pid)
            if not (cluster.stdout and (line := cluster.stdout.readline())):
                raise StartFailed("`berth dev` exited; see its captured output")
            self.fleet = json.loads(line)
            self.services = [Service(SERVICE, self.fleet, cleanup) for _ in range(2)]
            self.cleanup = cleanup.pop_all()
        self.migration = ""
        self.can_roll_back = False
        self.frozen_pid = 0
        self.newest_epochs = dict.fromkeys(DEVICES, 0)
        self.lock = threading.Lock()
        self.stopping = threading.Event()
        self.pairs = [(service, device) for service in self.services for device in DEVICES]
        self.writes = dict.fromkeys(self.pairs, 0)
        self.pool = ThreadPoolExecutor(len(self.pairs))
        self.callers = [self.pool.submit(self.keep_calling, *pair) for pair in self.pairs]

    def check_write(self, service: Service, device: str) -> None:
        """Each instance counts its writes in a tag. The twin must still have the last one that succeeded."""
        tag = f"instance{self.services.index(service)}"
        written = self.writes[service, device]
        stored = service.call("GET", f"/twins/{device}").get("tags", {}).get(tag, 0)
        assert stored == written, f"lost write: {tag} wrote {written} to {device}, but the twin has {stored}"
        service.call("PATCH", f"/twins/{device}", {"tags": {tag: written + 1}})
        self.writes[service, device] += 1

    def check_method(self, service: Service, device: str) -> None:
        """A move disconnects a device for a moment. The service must wait for it."""
        started = time.monotonic()
        try:
            service.call("POST", f"/twins/{device}/methods", {"methodName": "ping"})
        except DeviceOffline as error:
            waited = time.monotonic() - started
            assert waited >= OFFLINE_SECONDS, f"gave up on a moving device after {waited:.1f} s: {error}"

    def check_epoch(self, service: Service, device: str) -> None:
        """A read must not be older than any read that either instance finished before it began."""
        floor = self.newest_epochs[device]
        epoch = service.read_epoch(device)
        assert epoch >= floor, f"an instance read epoch {epoch} of {device} after epoch {floor} had been read"
        with self.lock:
            self.newest_epochs[device] = max(epoch, self.newest_epochs[device])

    def keep_calling(self, service: Service, device: str) -> None:
        # The instances have different paces, so that one notices a move before the other.
        pause = 0.2 if service is self.services[0] else 0.7
        while not self.stopping.wait(pause):
            # "Try again later" is an honest answer during a fault. `close` does not accept it.
            with contextlib.suppress(TryLater):
                self.check_epoch(service, device)
                self.check_write(service, device)
                self.check_method(service, device)
                self.check_epoch(service, device)

    def check_callers(self) -> None:
        """Raises the error of a caller that has died."""
        for caller in self.callers:
            if caller.done():
                caller.result()

    def wait_for_calls(self) -> None:
        """A cache can go stale only if it was filled before the first move."""
        self.wait_until("each instance has written to each device", lambda: all(self.writes.values()))

    def move(self, devices: tuple[str, ...], cut_over: bool) -> None:
        """Starts a handover or a cut-over. The next steps run while it is under way."""
        self.finish_migration()
        target = self.other_hub(devices[0])
        members = [device for device in devices if self.other_hub(device) == target]
        flags = [f"--to={target}", "--nudge=reprovision"]
        if cut_over:
            flags.append("--cut-over")
        self.migration = self.berth("migrate", "create", *members, *flags)["name"]
        self.berth("migrate", "start", self.migration)
        self.can_roll_back = True

    def roll_back(self, after_seconds: int) -> None:
        if not self.can_roll_back:
            return
        time.sleep(after_seconds)
        self.berth("migrate", "rollback", self.migration)
        self.can_roll_back = False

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
        self.wait_until("a service's report corrects the mapping", lambda: self.other_hub(device) != target)

    def fail_node(self, fault: str, role: str) -> None:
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
        os.kill(pid, signal.Signals[fault])
        self.frozen_pid = pid if fault == "SIGSTOP" else 0

    def close(self) -> None:
        try:
            self.finish_migration()
            self.stopping.set()
            self.pool.shutdown()
            for pair in self.pairs:
                self.check_write(*pair)
        except TryLater as error:
            raise AssertionError(f"a device is still unreachable after the last move: {error}") from None
        finally:
            self.stopping.set()
            self.pool.shutdown()
            self.cleanup.close()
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
        result = subprocess.run(
            command,
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            process_group=self.process_group,
        )
        assert result.returncode == 0, f"{args}: {result.stderr}"
        return json.loads(result.stdout)

    def wait_until(self, description: str, condition: Callable[[], Any]) -> Any:
        deadline = time.monotonic() + WAIT_SECONDS
        while not (result := condition()):
            self.check_callers()
            assert time.monotonic() < deadline, f"timed out waiting until {description}"
            time.sleep(0.5)
        return result


def step(name: str, **arguments: st.SearchStrategy[object]) -> st.SearchStrategy[Step]:
    """Draws a call of a method of `Moves`."""
    return st.fixed_dictionaries(arguments).map(lambda drawn: (name, tuple(sorted(drawn.items()))))


DEVICE = st.sampled_from(DEVICES)
MOVE = step("move", devices=st.sets(DEVICE, min_size=1).map(lambda ids: tuple(sorted(ids))), cut_over=st.booleans())
STEP = st.one_of(
    MOVE,
    step("roll_back", after_seconds=st.integers(0, 3)),
    step("move_unannounced", device=DEVICE, dps_answers=st.booleans()),
    step("fail_node", fault=st.sampled_from(["SIGKILL", "SIGSTOP"]), role=st.sampled_from(["LEADER", "FOLLOWER"])),
)


@functools.cache
def find_failure(steps: tuple[Step, ...]) -> Exception | None:
    """Runs a case once. Its result depends on timing, but Hypothesis needs the same result when it repeats the case."""
    try:
        with contextlib.closing(Moves()) as moves:
            moves.wait_for_calls()
            for name, arguments in steps:
                getattr(moves, name)(**dict(arguments))
                moves.check_callers()
    except Exception as error:
        return error
    return None


# Shrinking is optional, because each try starts a cluster. It drops a step by turning it into None.
@settings(
    max_examples=CASES,
    deadline=None,
    phases=[Phase.generate, Phase.shrink] if SHRINK else [Phase.generate],
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)
@given(st.tuples(MOVE, *[st.none() | STEP] * 5).map(lambda steps: tuple(filter(None, steps))))
def test_moves(steps: tuple[Step, ...]) -> None:
    if error := find_failure(steps):
        for number, (name, arguments) in enumerate(steps, 1):
            note(f"step {number}: {name} {dict(arguments)}")
        raise AssertionError(error) from error
