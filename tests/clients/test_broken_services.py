"""The example property test explains a broken service, and leaves no process behind. `.ci/moves` runs these tests."""

import contextlib
import http.client
import importlib
import os
import shlex
import subprocess
import sys
import threading
import unittest
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest.mock import patch

from deploy.examples.python import test_moves as moves

# These services use none of the addresses.
FLEET = {"emulator": {}, "endpoints": [], "agent": ""}
SERVER = """
import http.server, os, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(int(sys.argv[1]))
        self.end_headers()
        self.wfile.write(sys.argv[2].encode())

    def do_POST(self):
        os._exit(7)

http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""
# The child ignores SIGTERM, and keeps the output open for as long as it lives.
STUBBORN = ["sh", "-c", "(trap '' TERM; echo ready; exec sleep 300) & wait"]


def answering(status: int, body: str) -> str:
    return shlex.join([sys.executable, "-c", SERVER, str(status), body])


class Errors(unittest.TestCase):
    def start(self, command: str) -> moves.Service:
        return moves.Service(command, FLEET, self.enterContext(contextlib.ExitStack()))

    def expect_failed_start(self, command: str, message: str) -> None:
        self.assertRaisesRegex(moves.StartFailed, message, self.start, command)

    def test_missing_command(self) -> None:
        self.expect_failed_start("no-such-service --flag", "cannot run `no-such-service` in .*: No such file")

    def test_exit_at_start(self) -> None:
        self.expect_failed_start("sh -c 'exit 3'", "exited with code 3")

    def test_service_that_never_listens(self) -> None:
        with patch.object(moves, "START_SECONDS", 0.5):
            self.expect_failed_start("sleep 300", r"not ready after 0.5 s .* listen on 127.0.0.1:\$PORT")

    def test_missing_route(self) -> None:
        self.expect_failed_start(answering(404, "no route"), "unexpected status: GET /epochs/.* 404 'no route'")

    def test_answer_that_is_not_json(self) -> None:
        self.expect_failed_start(answering(200, "<html>"), "expected a JSON object: GET /epochs/.* '<html>'")

    def test_epoch_that_is_not_a_number(self) -> None:
        self.expect_failed_start(answering(200, '{"epoch": "1"}'), 'must return .*INTEGER}, not {"epoch": "1"}')

    def test_exit_during_a_call(self) -> None:
        service = self.start(answering(200, '{"epoch": 1}'))
        self.assertRaisesRegex(AssertionError, "exited with code 7", service.call, "POST", "/twins/d/methods")


class Ports(unittest.TestCase):
    def test_system_never_assigns_the_port_to_another_program(self) -> None:
        first, last = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
        service = moves.Service(answering(200, '{"epoch": 1}'), FLEET, self.enterContext(contextlib.ExitStack()))
        self.assertNotIn(service.port, range(first, last + 1))


class Processes(unittest.TestCase):
    def start_test(self, ending: str) -> subprocess.Popen[bytes]:
        """Returns a test process whose service is ready. The test runs `ending` after a line of input."""
        script = f"import os, {moves.__name__} as m\nm.STOP_SECONDS = 1\nwith m.running({STUBBORN}): input(); {ending}"
        test = subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert test.stdout
        self.assertEqual(test.stdout.readline(), b"ready\n")
        return test

    def test_children_end_with_the_case(self) -> None:
        self.start_test("pass").communicate(b"\n", timeout=60)

    def test_children_end_with_a_killed_test(self) -> None:
        self.start_test("os.kill(os.getpid(), 9)").communicate(b"\n", timeout=60)


class Shrinking(unittest.TestCase):
    def test_only_the_first_move_and_the_needed_step_remain(self) -> None:
        def fail_at_fault(steps: tuple[moves.Step, ...]) -> Exception | None:
            has_fault = any(name == "fail_node" for name, _ in steps)
            return RuntimeError(f"{len(steps)} steps") if has_fault else None

        with patch.dict(os.environ, SHRINK="1", CASES="100"):
            importlib.reload(moves)
        with patch.object(moves, "find_failure", fail_at_fault):
            self.assertRaisesRegex(AssertionError, "^2 steps", moves.test_moves)


class Echo(BaseHTTPRequestHandler):
    def do_PATCH(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + self.rfile.read(int(self.headers["Content-Length"])))


class Hubs(unittest.TestCase):
    def test_chunked_body_reaches_the_hub(self) -> None:
        emulator = self.enterContext(HTTPServer(("127.0.0.1", 0), Echo))
        threading.Thread(target=emulator.handle_request, daemon=True).start()
        hubs = self.enterContext(moves.Hubs({"http": f"127.0.0.1:{emulator.server_port}", "authorization": "any"}))
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", hubs.server_port, timeout=60)) as connection:
            connection.request("PATCH", "/hub/twins/d", iter([b'{"tags":', b" {}}"]))
            self.assertEqual(connection.getresponse().read(), b'{"tags": {}}')
