"""Apps reach the hubs of `berth dev` with the settings that it prints. The script `dev` runs these tests."""

import http.client
import os
import select
import shlex
import socket
import subprocess
import unittest
from itertools import takewhile

from azure.iot.hub import IoTHubRegistryManager
from azure.iot.hub.models import CloudToDeviceMethod, Twin
from msrest.exceptions import HttpOperationError

BERTH = os.environ["BERTH_BINARY"]
CSHARP = ["dotnet", os.environ["CSHARP_EXAMPLE"]]
PING = CloudToDeviceMethod(method_name="ping")


def berth(line: str) -> None:
    subprocess.run([BERTH, *line.split()], check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


def registry(number: int) -> IoTHubRegistryManager:
    return IoTHubRegistryManager.from_connection_string(os.environ["IOTHUB_CONNECTION_STRINGS"].split()[number])


class DevTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        dev = cls.enterClassContext(subprocess.Popen([BERTH, "dev"], stdout=subprocess.PIPE, text=True))
        cls.addClassCleanup(dev.terminate)
        assert dev.stdout
        summary = "".join(takewhile(lambda line: "YOUR_APP" not in line, dev.stdout))
        for word in shlex.split(summary.split("  env ")[1].replace("\\\n", "")):
            name, value = word.split("=", 1)
            os.environ[name] = value
        berth("emulator seed example-dps.azure-devices-provisioning.net prod-1.azure-devices.net 1 --prefix asleep-")
        berth("device assign asleep-000000 --hub prod-1 --scope 0ne00112233")

    def test_python_sdk_calls_a_device(self) -> None:
        hub = registry(0)
        hub.update_twin("meter-000000", Twin(tags={"checked": True}), "*")
        self.assertEqual(hub.get_twin("meter-000000").tags, {"checked": True})
        self.assertEqual(hub.invoke_device_method("meter-000000", PING).status, 200)

    def test_python_sdk_raises_the_documented_errors(self) -> None:
        for hub, expected in enumerate(["DeviceNotOnline", "DeviceNotFound"]):
            with self.assertRaises(HttpOperationError) as caught:
                registry(hub).invoke_device_method("asleep-000000", PING)
            self.assertEqual(caught.exception.response.headers["iothub-errorcode"], expected)

    def test_proxy_refuses_other_hosts(self) -> None:
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        for host, port in [listener.getsockname(), ("other.azure-devices.net", 443)]:
            proxy = http.client.HTTPConnection("127.0.0.1:8080")
            proxy.set_tunnel(host, port)
            with self.assertRaisesRegex(OSError, "403"):
                proxy.connect()
        self.assertEqual(select.select([listener], [], [], 0)[0], [])

    def test_csharp_follows_a_move_and_its_rollback(self) -> None:
        # The first node is dead. The example ends at its first failed call.
        variables = os.environ | {"BERTH_ENDPOINTS": "127.0.0.1:9,127.0.0.1:7400"}
        command = [*CSHARP, "meter-000001", "3000"]
        app = self.enterContext(subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True))
        self.addCleanup(app.kill)
        assert app.stdout
        self.assertIn("prod-1.azure-devices.net\n", app.stdout)
        berth("migrate run meter-000001 --to prod-2 --nudge reprovision")
        self.assertIn("prod-2.azure-devices.net\n", app.stdout)
        berth("migrate rollback 1 --yes")
        self.assertIn("prod-1.azure-devices.net\n", app.stdout)

    def test_csharp_sends_its_first_step(self) -> None:
        for first_step, expected in [("bounded:5s", "prod-1.azure-devices.net"), ("nearest", "INVALID_ARGUMENT")]:
            variables = os.environ | {"FIRST_STEP": first_step}
            command = [*CSHARP, "meter-000002"]
            result = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
            self.assertIn(expected, result.stdout + result.stderr)

    def test_csharp_gives_final_answers(self) -> None:
        for device, expected in [("asleep-000000", "the device is offline"), ("a:b%c#1", "DEVICE_UNKNOWN")]:
            result = subprocess.run([*CSHARP, device], capture_output=True, text=True, check=False)
            self.assertIn(expected, result.stderr)


if __name__ == "__main__":
    unittest.main()
