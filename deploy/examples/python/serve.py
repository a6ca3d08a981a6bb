"""Serves front_end.py to test_moves.py. docs/reference/testing.md describes the contract."""

import contextlib
import http.client
import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

from front_end import DeviceNotFound, DeviceOffline, Devices  # Import your service here.

HUBS = urlsplit(os.environ["HUBS_URL"]).netloc
OPTIONS = {"first_step": os.environ["FIRST_STEP"]} if os.environ.get("FIRST_STEP") else {}
devices = Devices(os.environ["BERTH_ENDPOINTS"].split(","))


class Handler(BaseHTTPRequestHandler):
    def answer(self) -> tuple[int, str]:
        _, route, device, *_ = self.path.split("/")
        if route == "epochs":
            return 200, json.dumps({"epoch": devices.hub_of(device).epoch})
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))

        def call_hub(hub: str) -> tuple[int, str]:
            with contextlib.closing(http.client.HTTPConnection(HUBS)) as connection:
                connection.request(self.command, f"/{hub}{self.path}", body)
                response = connection.getresponse()
                text = response.read().decode()
            error = response.getheader("iothub-errorcode")
            if error == "DeviceNotFound":
                raise DeviceNotFound(text)
            if error == "DeviceNotOnline":
                raise DeviceOffline(text)
            return response.status, text

        kind = "read" if self.command == "GET" else "method" if self.command == "POST" else "write"
        result: tuple[int, str] = devices.with_device(device, call_hub, kind=kind, **OPTIONS)
        return result

    def do_GET(self) -> None:
        try:
            status, text = self.answer()
        except DeviceNotFound:
            status, text = 404, json.dumps({"errorCode": 404001})
        except DeviceOffline:
            status, text = 404, json.dumps({"errorCode": 404103})
        except TimeoutError as error:
            status, text = 503, str(error)
        except Exception as error:
            status, text = 500, repr(error)
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(text.encode())

    do_PATCH = do_POST = do_GET


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
