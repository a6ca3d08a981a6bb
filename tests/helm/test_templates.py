"""Checks the rendered objects without starting them."""

import tempfile
import tomllib
import unittest
from pathlib import Path

import yaml

from .chart import CHART, DEPLOY, FULL, INSECURE, OWN_SECRETS, RESTORE, CommandError, Object, helm, render, run


class Templates(unittest.TestCase):
    def test_lint_passes(self) -> None:
        for values in (FULL, INSECURE, OWN_SECRETS, RESTORE):
            self.assertIn("0 chart(s) failed", helm(values, "lint", "--strict", CHART))

    def test_invalid_values_are_refused(self) -> None:
        cases: list[tuple[Object, str]] = [
            ({"replicas": 2}, "replicas is 2; use 1, 3 or 5"),
            ({"image": ""}, "image is not set"),
            ({"tls": {}}, "set tls.issuer or tls.secret"),
            ({"insecure": "false"}, "use true or false"),
            ({"config": {"azure": {}}}, "config is a map"),
            ({"config": "[backup]"}, "move its settings"),
            ({"config": "#hook_secret = ''"}, "config has no hook_secret"),
            ({"backup": {"to": "az://a/b", "claim": "c"}}, "set only one"),
            ({"backup": {"to": "az://a/b"}, "workloadIdentity": ""}, "set workloadIdentity"),
            ({"maintenance": {"args": ["recover"]}}, "set maintenance.enabled=true"),
            ({"gateway": {"enabled": True}}, "has no policy"),
            ({"tls": {"secret": "nodes"}}, "set gateway.tlsSecret"),
            ({"tls": {"secret": "nodes"}, "gateway": FULL["gateway"] | {"tlsSecret": "s"}}, "set gateway.clientSecret"),
        ]
        for values, message in cases:
            with self.subTest(message), self.assertRaisesRegex(CommandError, message):
                render(FULL | values)

    def test_notes_give_next_commands(self) -> None:
        notes = helm(FULL, "install", "berth", CHART, "--dry-run=client").split("NOTES:")[1]
        self.assertRegex(notes, "(?s)port-forward service/berth 7400.*berth-admin-tls.*cluster status.*berth console")
        self.assertIn("HostName=gateway.example", notes)

    def test_selectors_and_ports_match_one_workload(self) -> None:
        manifests = render(RESTORE, release="a" * 53)
        pods = [item["spec"]["template"] for item in manifests.values() if "template" in item.get("spec", {})]
        for (kind, name), item in manifests.items():
            self.assertLessEqual(len(name), 63)
            if selector := item.get("spec", {}).get("selector") or item.get("spec", {}).get("podSelector"):
                labels = selector.get("matchLabels", selector)
                selected = [pod for pod in pods if labels.items() <= pod["metadata"]["labels"].items()]
                self.assertEqual(len(selected), 1, (kind, name))
                used = {port["targetPort"] for port in item["spec"].get("ports", [])}
                used |= {endpoint["port"] for endpoint in item["spec"].get("podMetricsEndpoints", [])}
                self.assertLessEqual(used, {port["name"] for port in selected[0]["spec"]["containers"][0]["ports"]})

    def test_only_startup_settings_restart_nodes(self) -> None:
        def pod(values: Object) -> object:
            return render(FULL | values)["StatefulSet", "berth"]["spec"]["template"]

        original = pod({})
        self.assertEqual(original, pod({"access": "anonymous = []"}))
        self.assertNotEqual(original, pod({"backup": {"claim": "backups", "keep": "7d"}}))
        self.assertNotEqual(original, pod({"workloadIdentity": "other"}))

    def test_http_hosts_include_service_names(self) -> None:
        container = render(FULL)["StatefulSet", "berth"]["spec"]["template"]["spec"]["containers"][0]
        hosts = "berth.example,berth,berth.iot,berth.iot.svc,berth.iot.svc.cluster.local"
        self.assertIn({"name": "BERTH_HTTP_HOSTS", "value": hosts}, container["env"])

    def test_insecure_client_port_is_limited_to_namespace(self) -> None:
        rules = render(INSECURE)["NetworkPolicy", "berth"]["spec"]["ingress"]
        self.assertIn({"ports": [{"port": 7400}], "from": [{"podSelector": {}}]}, rules)

    def test_blob_backup_uses_workload_identity(self) -> None:
        backup = tomllib.loads(render(OWN_SECRETS)["ConfigMap", "berth"]["data"]["berth.toml"])["backup"]
        self.assertEqual((backup["to"], backup["credential"]), ("az://contoso/backups/berth", "workload-identity"))

    def test_packaged_chart_contains_monitoring_sources(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            run("helm", "package", CHART, "--destination", folder)
            manifests = render(FULL, chart=next(Path(folder).iterdir()))
        source = DEPLOY / "monitoring"
        rules = yaml.safe_load((source / "alerts.yaml").read_text())
        self.assertEqual(manifests["PrometheusRule", "berth"]["spec"], rules)
        dashboard = (source / "dashboard.json").read_text()
        self.assertEqual(manifests["ConfigMap", "berth-dashboard"]["data"]["berth.json"], dashboard)
        scraped = yaml.safe_load((source / "prometheus.yaml").read_text())["scrape_configs"]
        for monitor, job in zip(("berth-node", "berth-gateway"), scraped, strict=True):
            steps = manifests["PodMonitor", monitor]["spec"]["podMetricsEndpoints"][0]["relabelings"]
            labels = {step["targetLabel"]: step.get("replacement") for step in steps}
            self.assertEqual((labels["job"], labels["cluster"]), (job["job_name"], "iot/berth"))
