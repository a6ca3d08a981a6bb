"""Checks the rendered objects without starting them."""

import tempfile
import tomllib
import unittest
from collections.abc import Iterator
from pathlib import Path

import yaml

from .chart import CHART, DEPLOY, FULL, INSECURE, OWN_SECRETS, RESTORE, CommandError, Object, helm, render, run


def pod_spec(values: Object, kind: str = "StatefulSet") -> Object:
    return next(dict(item["spec"]["template"]["spec"]) for item in render(values).values() if item["kind"] == kind)


def environment(values: Object, kind: str = "StatefulSet") -> Object:
    return {variable["name"]: variable.get("value") for variable in pod_spec(values, kind)["containers"][0]["env"]}


class Templates(unittest.TestCase):
    def test_lint_passes(self) -> None:
        for values in (FULL, INSECURE, OWN_SECRETS, RESTORE):
            self.assertIn("0 chart(s) failed", helm(values, "lint", "--strict", CHART))

    def test_invalid_values_are_refused(self) -> None:
        cases: list[tuple[Object, str]] = [
            ({"replicas": 2}, "replicas is 2; use 1, 3 or 5"),
            ({"image": ""}, "image is not set"),
            ({"tls": {}}, "set tls.issuer or tls.secret"),
            ({"image": {"repository": "berth"}}, "image.tag or image.digest"),
            ({"image": {"repository": "berth", "tag": 1.5}}, "image.tag"),
            ({"backup": {"claim": "c", "recipients": ["AGE-SECRET-KEY-1"]}}, "has a secret key"),
            ({"config": "[backup]"}, "move its settings"),
            ({"config": "#hook_secret = ''"}, "config has no hook_secret"),
            ({"backup": {"to": "az://a/b", "claim": "c"}}, "set only one"),
            ({"backup": {"to": "az://a/b"}, "workloadIdentity": ""}, "set workloadIdentity"),
            ({"maintenance": {"args": ["recover"]}}, "set maintenance.enabled=true"),
            ({"maintenance": RESTORE["maintenance"] | {"ordinal": 3}}, "no pod would use its volume"),
            ({"gateway": {"enabled": True}}, "has no policy"),
            ({"tls": {"secret": "nodes"}}, "set gateway.tlsSecret"),
            ({"tls": {"secret": "nodes"}, "gateway": FULL["gateway"] | {"tlsSecret": "s"}}, "set gateway.clientSecret"),
        ]
        for values, message in cases:
            with self.subTest(message), self.assertRaisesRegex(CommandError, message):
                render(FULL | values)

    def test_hub_credentials_change_without_restart(self) -> None:
        def checksums(azure: str) -> list[str]:
            config = f"[azure]\nhook_secret = 'env:HOOK'\n{azure}"
            gateway = FULL["gateway"] | {"config": f"[policies.app]\n{config}"}
            objects = render(FULL | {"config": config, "gateway": gateway}).values()
            workloads = [item for item in objects if item["kind"] in ("StatefulSet", "Deployment")]
            return [item["spec"]["template"]["metadata"]["annotations"]["checksum/config"] for item in workloads]

        limits = "[limits]\nconnections = 9\n"
        before = checksums(limits)
        self.assertEqual(checksums(f'hub_credentials = {{ "*" = "env:A" }}\n{limits}'), before)
        self.assertEqual(checksums(f'[azure.hub_credentials]\n"*" = "env:A"\n\n"h" = "env:B"\n{limits}'), before)
        changed = checksums('[azure.hub_credentials]\n"*" = "env:A"\n[limits]\nconnections = 8\n')
        self.assertEqual(len(set(before + changed)), 4)

    def test_unknown_keys_and_wrong_types_are_named(self) -> None:
        defaults = yaml.safe_load((CHART / "values.yaml").read_text())

        def cases(values: Object) -> Iterator[tuple[Object, str]]:
            yield {"recipient": ["age1x"]}, "recipient"
            for key, value in values.items():
                yield {key: "false" if isinstance(value, bool | list) else [1]}, key
                if isinstance(value, dict) and value and key != "requests":
                    yield from (({key: inner}, name) for inner, name in cases(value))

        for values, name in cases(defaults):
            with self.subTest(values), self.assertRaisesRegex(CommandError, f"(?s)schema.*{name}"):
                render(INSECURE | values)
        render(INSECURE | {"global": {"team": "iot"}, "enabled": True, "replicas": "3", "resources": None})

    def test_release_name_must_suit_a_service(self) -> None:
        for release in ("berth-1.2.0", "1st"):
            with self.assertRaisesRegex(CommandError, f'release name "{release}"'):
                render(INSECURE, release)

    def test_image_is_text_or_parts(self) -> None:
        cases: list[tuple[object, str]] = [
            ("r/berth:1", "r/berth:1"),
            ({"repository": "r/berth", "tag": 20270101}, "r/berth:20270101"),
            ({"registry": "r", "repository": "berth", "tag": "1.10", "digest": "sha256:0"}, "r/berth:1.10@sha256:0"),
        ]
        for image, expected in cases:
            self.assertEqual(pod_spec(INSECURE | {"image": image})["containers"][0]["image"], expected)

    def test_every_listener_uses_the_listen_host(self) -> None:
        for values, host in ((FULL, "0.0.0.0"), (FULL | {"listenHost": "::"}, "[::]")):
            containers = [pod_spec(values, kind)["containers"][0] for kind in ("StatefulSet", "Deployment")]
            args = [arg for container in containers for arg in container["args"]]
            hosts = [arg.partition("=")[2].rpartition(":")[0] for arg in args if "listen=" in arg]
            self.assertEqual(hosts, [host] * 7)

    def test_nodes_delay_their_readiness_if_they_have_peers(self) -> None:
        def delay(values: Object, kind: str = "StatefulSet") -> object:
            return pod_spec(values, kind)["containers"][0]["readinessProbe"].get("initialDelaySeconds")

        self.assertEqual([delay(FULL), delay(INSECURE), delay(FULL, "Deployment")], [30, None, None])

    def test_distinct_hosts_adds_to_the_affinity(self) -> None:
        key, own = "requiredDuringSchedulingIgnoredDuringExecution", {"topologyKey": "rack"}
        for affinity, terms in (({}, []), ({"podAntiAffinity": {key: [own]}}, [own])):
            manifests = render(RESTORE | {"affinity": affinity})
            nodes = manifests["StatefulSet", "berth"]["spec"]
            term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": nodes["selector"]}
            self.assertEqual(nodes["template"]["spec"]["affinity"], {"podAntiAffinity": {key: [*terms, term]}})
            job = manifests["Job", "berth-maintenance-1"]["spec"]["template"]["spec"]
            self.assertEqual(job.get("affinity", {}), affinity)
        self.assertNotIn("affinity", pod_spec(INSECURE))

    def test_job_uses_the_cloud_of_the_nodes(self) -> None:
        cases = [
            ('[azure]\ncloud = "china"', "china"),
            ("azure = { cloud='government' }", "government"),
            ('[azure]\n# cloud = "china"', None),
        ]
        for config, cloud in cases:
            self.assertEqual(environment(RESTORE | {"config": config, "hook": {}}, "Job").get("BERTH_CLOUD"), cloud)

    def test_scopes_may_use_only_what_the_values_provide(self) -> None:
        name = "BERTH_ALLOWED_CREDENTIALS"
        self.assertEqual(
            environment(FULL | {"env": [{"name": "DPS", "value": "x"}]})[name],
            "workload-identity:*,managed-identity:*,file:/etc/berth/secrets/,"
            "env:DPS,file:/scratch/,token-file:/scratch/",
        )
        self.assertNotIn(name, environment(INSECURE | {"config": "[azure]\nallowed_credentials = []"}))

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
        hosts = "berth.example,berth,berth.iot,berth.iot.svc,berth.iot.svc.cluster.local"
        self.assertEqual(environment(FULL)["BERTH_HTTP_HOSTS"], hosts)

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
        # An agent runs in the app's pod, which is not part of the chart.
        scraped = [job for job in scraped if job["job_name"] != "berth-agent"]
        for monitor, job in zip(("berth-node", "berth-gateway"), scraped, strict=True):
            steps = manifests["PodMonitor", monitor]["spec"]["podMetricsEndpoints"][0]["relabelings"]
            labels = {step["targetLabel"]: step.get("replacement") for step in steps}
            self.assertEqual((labels["job"], labels["cluster"]), (job["job_name"], "iot/berth"))
