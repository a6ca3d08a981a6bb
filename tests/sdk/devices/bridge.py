"""An MQTT endpoint for one device of Azure's SDK. The emulator has none, so this translates to its HTTP APIs."""

import contextlib
import http.client
import json
import os
import socket
import ssl
import threading
from typing import Any
from urllib.parse import parse_qs

CONNECT, CONNACK, PUBLISH, PUBACK, SUBSCRIBE, SUBACK, PINGREQ, PINGRESP, DISCONNECT = 1, 2, 3, 4, 8, 9, 12, 13, 14
ACCEPTED, UNAVAILABLE, NOT_AUTHORIZED = 0, 3, 5


def call(method: str, host: str, path: str, body: object = None, token: str = "") -> tuple[int, Any]:
    """Calls an emulated service. The default token is the one in gateway.toml."""
    headers = {"Host": host, "Content-Type": "application/json"}
    headers["Authorization"] = token or "Bearer emulated-access-token"
    with contextlib.closing(http.client.HTTPConnection(os.environ["BERTH_EMULATOR_CONTROL"])) as connection:
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read().decode()
    return response.status, json.loads(text) if text.startswith("{") else text


def control(**command: object) -> tuple[int, Any]:
    return call("POST", "localhost", "/_emulator/commands", command)


def count_calls(name: str) -> int:
    return int(control(command="calls")[1]["result"].get(name, 0))


def split_text(data: bytes) -> tuple[str, bytes]:
    end = 2 + int.from_bytes(data[:2])
    return data[2:end].decode(), data[end:]


class Session:
    """One connection, to DPS or to a hub."""

    def __init__(self, stream: ssl.SSLSocket, bridge: "Bridge") -> None:
        self.stream, self.bridge = stream, bridge
        self.sent = 0
        self.device = self.user = self.token = self.hub = ""
        self.desired: object = None
        self.methods = count_calls("hub.method 200")

    def run(self) -> None:
        while True:
            self.stream.settimeout(0.1)
            try:
                kind = self.read(1)[0] >> 4
            except TimeoutError:
                self.forward_changes()
                continue
            self.stream.settimeout(None)
            length, shift, byte = 0, 0, 0x80
            while byte & 0x80:
                byte = self.read(1)[0]
                length, shift = length | (byte & 0x7F) << shift, shift + 7
            body = self.read(length)
            if kind == CONNECT:
                self.send(CONNACK, bytes([0, self.connect(body)]))
            elif kind == SUBSCRIBE:
                self.send(SUBACK, body[:2] + b"\x01")
            elif kind == PUBLISH:
                # The SDK always publishes with QoS 1.
                topic, rest = split_text(body)
                if topic.startswith("$dps/registrations/PUT/"):
                    self.bridge.registrations.add(topic)
                self.send(PUBACK, rest[:2])
                self.respond(topic, rest[2:])
            elif kind == PINGREQ:
                self.send(PINGRESP, b"")
            elif kind == DISCONNECT:
                return

    def read(self, length: int) -> bytes:
        data = b""
        while len(data) < length:
            if not (part := self.stream.recv(length - len(data))):
                raise ConnectionError("the device closed the connection")
            data += part
        return data

    def send(self, kind: int, body: bytes) -> None:
        if self.bridge.drop_before == ("hub" if self.hub else "dps", self.sent):
            self.bridge.drop_before = None
            raise ConnectionError("the test drops the connection")
        self.sent += 1
        header, length = [kind << 4], len(body)
        while length > 0x7F:
            header.append(length & 0x7F | 0x80)
            length >>= 7
        self.stream.settimeout(None)
        self.stream.sendall(bytes([*header, length]) + body)

    def publish(self, topic: str, payload: object) -> None:
        self.send(PUBLISH, len(topic).to_bytes(2) + topic.encode() + json.dumps(payload).encode())

    def connect(self, body: bytes) -> int:
        self.device, rest = split_text(body[10:])
        self.user, rest = split_text(rest)
        self.token, _ = split_text(rest)
        if "/registrations/" in self.user:
            return ACCEPTED
        hub = self.user.split("/")[0]
        status, error = control(command="connect", hub=hub, device=self.device)
        if status != 200:
            return NOT_AUTHORIZED if "identity" in str(error) else UNAVAILABLE
        self.hub = hub
        return ACCEPTED

    def respond(self, topic: str, payload: bytes) -> None:
        request = parse_qs(topic.partition("?")[2])["$rid"][0]
        if topic.startswith("$dps/registrations/PUT/"):
            status, result = self.register(json.loads(payload))
            self.publish(f"$dps/registrations/res/{status}/?$rid={request}", result)
        elif topic.startswith("$iothub/twin/GET/"):
            properties = self.twin()["properties"]
            self.desired = properties["desired"]
            self.publish(f"$iothub/twin/res/200/?$rid={request}", properties)
        elif topic.startswith("$iothub/methods/res/"):
            self.bridge.method_statuses.append(int(topic.split("/")[3]))

    def register(self, body: object) -> tuple[int, Any]:
        """Polls for the device, which would wait 2 s for each poll."""
        host, version = "global.azure-devices-provisioning.net", "?api-version=2021-06-01"
        path = "/" + self.user.partition("/api-version")[0]
        status, result = call("PUT", host, f"{path}/register{version}", body, self.token)
        while status == 202:
            status, result = call("GET", host, f"{path}/operations/{result['operationId']}{version}", None, self.token)
        return status, result

    def twin(self) -> Any:
        status, twin = call("GET", self.hub, f"/twins/{self.device}?api-version=2021-04-12")
        if status != 200:
            raise ConnectionError("the hub is down, or no longer has the device")
        return twin

    def forward_changes(self) -> None:
        """Starts once the device has read its twin, which it does after it has subscribed."""
        if self.desired is None:
            return
        if (desired := self.twin()["properties"]["desired"]) != self.desired:
            self.desired = desired
            self.publish(f"$iothub/twin/PATCH/properties/desired/?$version={desired['$version']}", desired)
        # The emulator answers a direct method itself, and only counts it.
        if (methods := count_calls("hub.method 200")) > self.methods:
            self.methods = methods
            self.publish(f"$iothub/methods/POST/reprovision/?$rid={methods}", None)


class Bridge:
    """Serves on a free loopback port until the process exits."""

    def __init__(self, certificate: str, key: str) -> None:
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(certificate, key)
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self.listener.getsockname()[1]
        # The topic of each registration request. The SDK resends an unacknowledged one under the same topic.
        self.registrations: set[str] = set()
        # The device's responses to direct methods.
        self.method_statuses: list[int] = []
        # The next connection to this service closes instead of sending the packet with this number.
        self.drop_before: tuple[str, int] | None = None
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            threading.Thread(target=self.serve, args=[self.listener.accept()[0]], daemon=True).start()

    def serve(self, plain: socket.socket) -> None:
        with contextlib.suppress(OSError), self.tls.wrap_socket(plain, server_side=True) as stream:
            Session(stream, self).run()
