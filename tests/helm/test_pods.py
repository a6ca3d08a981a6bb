"""Starts the rendered pods as processes. The test class stands in for the kubelet, DNS and cert-manager."""

import base64
import json
import secrets
import shutil
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from .chart import FULL, INSECURE, RESTORE, WAIT_SECONDS, CommandError, Object, render, run
from .sandbox import BERTH, HOST_ADDRESS, Container, Sandbox, fetch, make_volume

HUB = "test-1.azure-devices.net"
NODES = ["berth-0", "berth-1", "berth-2"]
DOMAIN = "berth-peers.iot.svc.cluster.local"


class Pods(Sandbox):
    def install(self, values: Object) -> None:
        """Renders the chart, and creates the Secrets that it needs."""
        self.manifests = render(values)
        self.pods: dict[str, Container] = {}
        self.secrets = self.work / "secrets"
        self.tls: list[str | Path] = [] if values.get("insecure") else ["--tls", self.secrets / "berth-admin-tls"]
        for spec in (item["spec"] for (kind, _), item in self.manifests.items() if kind == "Certificate"):
            folder = self.secrets / spec["secretName"]
            if "client auth" not in spec["usages"]:
                self.create_server_certificate(folder, spec["dnsNames"])
            else:
                self.issue_certificate(folder, spec)
        self.create_server_certificate(self.secrets / "public-tls", [f"berth-0.{DOMAIN}"])
        self.keys = make_volume(self.secrets / "keys")
        (self.keys / "hook").write_text(secrets.token_hex())
        (self.keys / "service").write_bytes(base64.b64encode(secrets.token_bytes()))
        (make_volume(self.secrets / "identity") / "token").write_text(secrets.token_hex())

    def issue_certificate(self, folder: Path, spec: Object) -> None:
        """Issues a certificate with the requested names and usages."""
        authority = self.work / "certs/authority"
        if not authority.exists():
            run(BERTH, "certs", "create", authority.parent)
        shutil.copy(authority / "ca.crt", make_volume(folder))
        usages = [usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth")]
        extensions = ["basicConstraints=CA:FALSE", "extendedKeyUsage=" + ",".join(usages)]
        if "dnsNames" in spec:
            extensions.append("subjectAltName=" + ",".join(f"DNS:{name}" for name in spec["dnsNames"]))
        options = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -keyout tls.key -out tls.crt"
        args = ["-CA", f"{authority}/ca.crt", "-CAkey", f"{authority}/ca.key", "-subj", f"/CN={spec['commonName']}"]
        args += [word for extension in extensions for word in ("-addext", extension)]
        run("openssl", "req", *options.split(), *args, cwd=folder)

    def volume(self, volume: Object) -> Path:
        if "configMap" in volume:
            folder = make_volume(self.work / "config" / volume["configMap"]["name"])
            for name, text in self.manifests["ConfigMap", folder.name]["data"].items():
                (folder / f"{name}.new").write_text(text)
                (folder / f"{name}.new").rename(folder / name)
        elif "secret" in volume:
            folder = self.secrets / volume["secret"]["secretName"]
            for file in folder.iterdir():
                shutil.chown(file, group=make_volume(folder).stat().st_gid)
                file.chmod(volume["secret"]["defaultMode"])
        else:
            name = volume.get("persistentVolumeClaim", {}).get("claimName", volume["name"])
            folder = make_volume(self.work / "claims" / name)
            (folder / "lost+found").mkdir(0o700, exist_ok=True)
        return folder

    def start(self, pod: str, workload: tuple[str, str] = ("StatefulSet", "berth")) -> Container:
        spec = self.manifests[workload]["spec"]
        template = spec["template"]
        container = template["spec"]["containers"][0]
        volumes = {volume["name"]: volume for volume in template["spec"]["volumes"]}
        for name in (claim["metadata"]["name"] for claim in spec.get("volumeClaimTemplates", [])):
            volumes[name] = {"name": f"{name}-{pod}"}
        mounts = [
            (self.volume(volumes[mount["name"]]), mount["mountPath"], mount.get("readOnly", False))
            for mount in container["volumeMounts"]
        ]
        env = {variable["name"]: variable.get("value", pod) for variable in container.get("env", [])}
        if template["metadata"]["labels"].get("azure.workload.identity/use") == "true":
            account = self.manifests["ServiceAccount", template["spec"]["serviceAccountName"]]
            env["AZURE_CLIENT_ID"] = account["metadata"]["annotations"]["azure.workload.identity/client-id"]
            env["AZURE_TENANT_ID"] = "00000000-0000-0000-0000-000000000000"
            env["AZURE_FEDERATED_TOKEN_FILE"] = "/var/run/identity/token"
            mounts.append((self.secrets / "identity", "/var/run/identity", True))
        args = [arg.replace("$(POD_NAME)", env.get("POD_NAME", "")) for arg in container["args"]]
        name = f"{pod}.{spec['serviceName']}.iot.svc.cluster.local" if "serviceName" in spec else pod
        self.pods[pod] = self.start_container(name, args, env, mounts)
        return self.pods[pod]

    def wait_for_probe(
        self, pod: str, probe: str = "readinessProbe", workload: tuple[str, str] = ("StatefulSet", "berth")
    ) -> None:
        container = self.manifests[workload]["spec"]["template"]["spec"]["containers"][0]
        request = container[probe]["httpGet"]
        port = next(port["containerPort"] for port in container["ports"] if port["name"] == request["port"])
        url = f"http://{self.pods[pod].address}:{port}{request['path']}"
        self.wait_until(f"the {probe} of {pod}", lambda: fetch(url))

    def start_nodes(self, nodes: list[str]) -> None:
        for node in nodes:
            self.start(node)
            self.wait_for_probe(node, "livenessProbe")
        for node in nodes:
            self.wait_for_probe(node)

    def berth(self, command: str) -> str:
        endpoints = ",".join(f"{pod}.{DOMAIN}:7400" for pod in NODES if pod in self.pods)
        return run(BERTH, *command.split(), *self.tls, "--endpoints", endpoints, "--timeout=30s")

    def add_hub(self) -> None:
        topology = self.work / "topology.toml"
        topology.write_text(f'stamps = [{{ name = "test" }}]\nhubs = [{{ name = "{HUB}", stamp = "test" }}]')
        self.berth(f"apply -f {topology}")

    def run_job(self, values: Object) -> None:
        self.manifests = render(values)
        self.assertEqual(self.manifests["StatefulSet", "berth"]["spec"]["replicas"], 0)
        job = self.start("job", ("Job", "berth-maintenance-1"))
        self.assertEqual(job.process.wait(WAIT_SECONDS), 0, self.logs())

    def wait_for_voters(self) -> None:
        def all_vote() -> bool:
            nodes = json.loads(self.berth("cluster status --json"))["nodes"]
            return sorted(node["name"] for node in nodes if node["role"] != "LEARNER") == NODES

        self.wait_until("three voters", all_vote)

    def start_gateway(self) -> Callable[[str, str, bytes | None], Object]:
        """Starts the emulator and a gateway. Returns a function that calls the gateway."""
        (self.work / "emulator.toml").write_text(f"""
            listen = "{HOST_ADDRESS}:8443"
            ca_file = "{self.keys}/emulator-ca.pem"
            [entra]
            federated_token = "{(self.secrets / "identity/token").read_text()}"
            client_ids = ["{FULL["gateway"]["workloadIdentity"]}"]
            [[hubs]]
            host = "{HUB}"
            [[hubs.policies]]
            name = "iothubowner"
            primary_key = "{base64.b64encode(secrets.token_bytes()).decode()}"
        """)
        self.spawn("emulator", BERTH, "emulator", "--config=emulator.toml")
        self.wait_until("the emulator", lambda: "END CERTIFICATE" in (self.keys / "emulator-ca.pem").read_text())
        workload = ("Deployment", "berth-gateway")
        self.start("gateway.example", workload)
        self.wait_for_probe("gateway.example", workload=workload)
        config = self.work / "token.toml"
        config.write_text(FULL["gateway"]["config"].replace("/etc/berth/secrets", str(self.keys)))
        token = run(BERTH, "gateway", "token", "--config", config, "--hosts=gateway.example").strip()
        authority = self.secrets / "berth-gateway-server-tls/tls.crt"

        def call(method: str, path: str, body: bytes | None) -> Object:
            url = f"https://gateway.example:7443{path}?api-version=2021-04-12"
            headers = {"Authorization": token, "Content-Type": "application/json"}
            request = urllib.request.Request(url, body, headers, method=method)
            try:
                return dict(json.loads(fetch(request, authority)))
            except OSError as error:
                self.fail(f"{method} {path}: {error}\n{self.logs()}")

        return call

    @contextmanager
    def load(self, *calls: Callable[[], object]) -> Iterator[Callable[[], None]]:
        """Repeats the calls in parallel, and raises any failure. Yields a function that waits for progress."""
        done = threading.Event()
        counts = [0] * len(calls)

        def repeat(index: int) -> None:
            while not done.wait(0.02):
                calls[index]()
                counts[index] += 1

        with ThreadPoolExecutor(len(calls)) as pool:
            workers = [pool.submit(repeat, index) for index in range(len(calls))]

            def wait_for_progress() -> None:
                targets = [count + 3 for count in counts]
                self.wait_until(
                    "progress of the load",
                    lambda: any(worker.done() for worker in workers) or all(map(int.__ge__, counts, targets)),
                )

            try:
                yield wait_for_progress
            finally:
                done.set()
        for worker in workers:
            worker.result()

    def test_rolling_restart_fails_no_call_and_loses_no_write(self) -> None:
        self.install(FULL)
        self.start_nodes(NODES)
        self.add_hub()
        self.berth(f"device assign first --hub {HUB}")
        gateway = self.start_gateway()
        gateway("PUT", "/devices/first", b'{"deviceId": "first"}')
        written = ["first"]

        def write() -> None:
            device = f"device-{len(written)}"
            self.berth(f"device assign {device} --hub {HUB}")
            written.append(device)

        def look_up() -> None:
            self.assertIn(HUB, self.berth(f"lookup {written[-1]}"))

        def read_twin() -> None:
            self.assertEqual(gateway("GET", "/twins/first", None)["deviceId"], "first")

        self.manifests = render(FULL | {"backup": {"claim": "backups", "keep": "7d"}})
        with self.load(write, look_up, read_twin) as wait_for_progress:
            wait_for_progress()
            for node in reversed(NODES):
                self.assertEqual(self.pods[node].stop(), 0, self.logs())
                wait_for_progress()
                self.start_nodes([node])
                wait_for_progress()
        stored = self.berth("export --format jsonl").splitlines()
        self.assertCountEqual([json.loads(line)["device_id"] for line in stored], written)
        self.assertEqual(self.pods["gateway.example"].stop(), 0)

    def test_node_rejoins_after_volume_loss(self) -> None:
        self.install(FULL)
        self.start_nodes(NODES)
        self.add_hub()
        self.berth(f"device assign before --hub {HUB}")
        # The first founder is the node that could otherwise form a second cluster.
        self.pods["berth-0"].stop()
        shutil.rmtree(self.work / "claims/data-berth-0")
        self.start("berth-0")
        self.wait_for_probe("berth-0", "livenessProbe")
        with self.assertRaisesRegex(OSError, "HTTP 503"):
            fetch(f"http://berth-0.{DOMAIN}:7402/readyz")
        self.berth("cluster remove berth-0")
        self.wait_for_probe("berth-0")
        self.wait_for_voters()
        # This write needs the vote of the new node.
        self.pods.pop("berth-1").stop()
        self.berth(f"device assign after --hub {HUB}")
        self.assertEqual(self.berth("lookup before after").count(HUB), 2)

    def test_scheduled_backup_restores_through_job(self) -> None:
        self.install(FULL | {"replicas": 1})
        self.start_nodes(NODES[:1])
        self.add_hub()
        self.berth(f"device assign saved --hub {HUB}")
        # A new leader makes a backup at once if the target has none.
        self.pods["berth-0"].stop()
        backups = self.work / "claims/backups"
        shutil.rmtree(backups)
        self.start("berth-0")
        self.wait_until("a backup", lambda: list(backups.rglob("*.done")))
        self.pods["berth-0"].stop()
        shutil.rmtree(self.work / "claims/data-berth-0")

        self.run_job(RESTORE)
        self.assertIn(("PersistentVolumeClaim", "data-berth-0"), self.manifests)
        self.manifests = render(FULL)
        self.start_nodes(NODES)
        self.wait_for_voters()
        self.assertIn(HUB, self.berth("lookup saved"))

    def test_restore_calls_only_the_selected_cloud(self) -> None:
        (self.work / "token").write_text(secrets.token_hex())
        args = ["az://contoso/backups/berth", f"--credential=token-file:{self.work}/token", "--cloud=china"]
        # The namespace has no route, so the error names the host.
        with self.assertRaisesRegex(CommandError, r"contoso\.blob\.core\.chinacloudapi\.cn"):
            run(BERTH, "restore", *args, "--data-dir", self.work / "data")

    def test_job_recovers_from_lost_majority(self) -> None:
        self.install(FULL)
        self.start_nodes(NODES)
        self.add_hub()
        # This waits until every replica has the write.
        self.berth("cluster digest")
        for node in NODES:
            self.pods.pop(node).stop()
        args = ["recover", "--lost=berth-0,berth-1"]
        self.run_job(FULL | {"maintenance": {"enabled": True, "args": args, "ordinal": 2}})
        for node in NODES[:2]:
            shutil.rmtree(self.work / f"claims/data-{node}")
        self.manifests = render(FULL)
        self.start_nodes(NODES)
        self.wait_for_voters()
        self.assertIn(HUB, self.berth("hub list"))

    def test_hook_uses_its_certificate_and_secret(self) -> None:
        self.install(FULL | {"replicas": 1})
        self.start_nodes(NODES[:1])
        url = f"https://berth-0.{DOMAIN}:7403/hooks/dps/allocate?scope=0ne00112233&code="
        # With the right secret, the hook goes on to reject the empty request.
        for code, status in (("wrong", "401"), ((self.keys / "hook").read_text(), "400")):
            with self.assertRaisesRegex(OSError, f"HTTP {status}"):
                fetch(urllib.request.Request(url + code, b"{}"), self.secrets / "public-tls/tls.crt")

    def test_scope_cannot_use_a_file_outside_the_secret(self) -> None:
        self.install(FULL | {"replicas": 1})
        self.start_nodes(NODES[:1])
        self.berth("scope create 0ne00112233 --credential-ref file:/etc/berth/secrets/dps")
        for reference in ("file:/etc/berth/tls/tls.key", "token-file:/etc/berth/secrets/hook"):
            with self.assertRaisesRegex(CommandError, "allowed_credentials"):
                self.berth(f"scope update 0ne00112233 --credential-ref {reference}")

    def test_insecure_node_grows_to_three(self) -> None:
        self.install(INSECURE)
        self.start_nodes(NODES[:1])
        self.add_hub()
        self.manifests = render(INSECURE | {"replicas": 3})
        self.start_nodes(NODES[1:])
        self.pods["berth-0"].stop()
        self.start_nodes(NODES[:1])
        # Only the replacement of a founder is promoted automatically.
        for node in NODES[1:]:
            self.wait_until(f"the promotion of {node}", partial(self.berth, f"cluster promote {node}"))
        self.wait_for_voters()
        self.assertIn(HUB, self.berth("hub list"))
