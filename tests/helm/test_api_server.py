"""Installs the chart into a real API server. No controller or kubelet runs, so no pod starts."""

import json
import os
import secrets
import unittest
import urllib.request

from .chart import CHART, FULL, OWN_SECRETS, RESTORE, Object, helm, render, run
from .sandbox import HOST_ADDRESS, Sandbox, fetch

SERVER = "https://localhost:6443"


@unittest.skipUnless(os.environ.get("BERTH_API_SERVER"), "set BERTH_API_SERVER=1")
class ApiServer(Sandbox):
    def request(self, path: str, body: Object | None = None) -> str:
        """Sends a request, and fails on a warning, such as a Pod Security violation."""
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        request = urllib.request.Request(SERVER + path, json.dumps(body).encode() if body else None, headers)
        return fetch(request, self.work / "api/tls.crt")

    def test_chart_installs_and_upgrades(self) -> None:
        self.token = secrets.token_hex()
        (self.work / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        self.create_server_certificate(self.work / "api", ["localhost"])
        self.spawn("etcd", "etcd", "--unsafe-no-fsync")
        options = f"""
            --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address={HOST_ADDRESS}
            --tls-cert-file=api/tls.crt --tls-private-key-file=api/tls.key --token-auth-file=tokens
            --service-account-key-file=api/tls.crt --service-account-signing-key-file=api/tls.key
            --service-account-issuer={SERVER} --service-cluster-ip-range=10.78.0.0/24
        """
        self.spawn("api", "kube-apiserver", *options.split())
        self.wait_until("the API server", lambda: self.request("/readyz"))
        labels = {"pod-security.kubernetes.io/warn": "restricted"}
        self.request("/api/v1/namespaces", {"metadata": {"name": "iot", "labels": labels}})

        # The custom resources need operators that are not installed.
        base = OWN_SECRETS | {"monitoring": {"dashboard": True}}
        restore = base | {"maintenance": RESTORE["maintenance"]}
        for (kind, _), item in render(restore).items():
            group = "api" if item["apiVersion"] == "v1" else "apis"
            plural = kind.lower().replace("policy", "policie") + "s"
            path = f"/{group}/{item['apiVersion']}/namespaces/iot/{plural}"
            self.request(f"{path}?dryRun=All&fieldValidation=Strict", item)

        target = [f"--kubeconfig={self.work}/none", f"--kube-apiserver={SERVER}", f"--kube-token={self.token}"]
        target.append(f"--kube-ca-file={self.work}/api/tls.crt")
        (self.work / "none").touch(0o600)
        steps = [{"image": "berth:test", "insecure": True}, base, restore, base | {"backup": FULL["backup"]}]
        for revision, values in enumerate(steps, 1):
            self.assertIn(f"REVISION: {revision}", helm(values, "upgrade", "--install", "berth", CHART, *target))
        run("helm", "uninstall", "berth", "--namespace=iot", *target)
        self.assertTrue(self.request("/api/v1/namespaces/iot/persistentvolumeclaims/data-berth-0"))
