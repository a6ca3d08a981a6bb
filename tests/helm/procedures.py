"""Follows docs/kubernetes.md against a control plane. `.ci/kubernetes` runs these tests."""

import json
import os
import shutil
from functools import partial
from pathlib import Path

import yaml

from .chart import CHART, DEPLOY, FULL, OWN_SECRETS, CommandError, Object, helm, run
from .control_plane import ControlPlane, kubectl
from .pods import DOMAIN, HUB, NODES
from .sandbox import BERTH, fetch

# Version 0.10.0.
OLD_RELEASE = os.environ.get("BERTH_OLD_RELEASE", "e031f06")
VALUES: Object = {"image": "berth:test", "tls": {"secret": "berth-node-tls"}, "storage": {"size": "1.5Gi"}}
BACKUPS = "file:///var/backups/berth"


class Procedures(ControlPlane):
    def setUp(self) -> None:
        super().setUp()
        self.install(FULL)
        self.values = dict(VALUES)
        spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
        self.request("POST", "persistentvolumeclaims", {"metadata": {"name": "backups"}, "spec": spec})

    def upgrade(self, chart: Path = CHART, **values: object) -> str:
        return helm(self.values | values, "upgrade", "--install", "berth", chart)

    def assert_refused(self, message: str, **values: Object) -> None:
        with self.assertRaisesRegex(CommandError, message):
            self.upgrade(CHART, **values)

    def wait_for_rollout(self) -> None:
        def is_done() -> bool:
            nodes = self.objects("statefulsets", "apps")["berth"]
            counts = {nodes["status"].get(key, 0) for key in ("replicas", "updatedReplicas", "readyReplicas")}
            is_current = nodes["status"].get("observedGeneration") == nodes["metadata"]["generation"]
            return is_current and counts == {nodes["spec"]["replicas"]}

        self.run_until("the rollout", is_done)

    def assert_serves_device(self, voters: list[str] = NODES) -> None:
        def all_vote() -> bool:
            nodes = json.loads(self.berth("cluster status --json"))["nodes"]
            return sorted(node["name"] for node in nodes if node["role"] != "LEARNER") == voters

        self.wait_for_rollout()
        self.run_until("the voters", all_vote)
        self.assertIn(HUB, self.berth("lookup saved"))

    def save_device(self) -> None:
        self.wait_for_rollout()
        self.add_hub()
        self.berth(f"device assign saved --hub {HUB}")

    def stop_nodes(self) -> None:
        self.upgrade(maintenance={"enabled": True})
        self.run_until("the end of all pods", lambda: not self.objects("pods"))

    def start_job(self, *args: str, ordinal: int = 0) -> None:
        self.upgrade(maintenance={"enabled": True, "args": args, "ordinal": ordinal})

    def wait_for_job(self, result: str = "succeeded") -> None:
        jobs = partial(self.objects, "jobs", "batch")
        self.run_until(f"a Job that {result}", lambda: all(result in job["status"] for job in jobs().values()))

    def use_binary(self, binary: str) -> None:
        (self.image / "usr/bin/berth").unlink()
        shutil.copy(binary, self.image / "usr/bin/berth")

    def test_old_release_keeps_data_through_upgrade_replacement_and_recovery(self) -> None:
        run("git", "archive", f"--output={self.work}/old.tar", OLD_RELEASE, "deploy", cwd=DEPLOY.parent)
        run("tar", "-xf", "old.tar", cwd=self.work)
        self.use_binary(os.environ.get("BERTH_OLD_BINARY", BERTH))
        self.upgrade(self.work / "deploy/helm", image="berth:old")
        self.save_device()
        self.assert_refused("keep 1536Mi", storage={"size": "2Gi"})
        self.assert_refused("storage.class", storage=VALUES["storage"] | {"class": "fast"})
        self.use_binary(BERTH)
        self.assertNotIn("learner", helm({"image": VALUES["image"]}, "upgrade", "berth", CHART, "--reuse-values"))
        self.assert_serves_device()
        self.replace_first_node()

        # This waits until every replica has all writes.
        self.berth("cluster digest")
        self.stop_nodes()
        for args in (["recover"], ["recover", "--lost=berth-0,berth-1"]):
            self.start_job(*args, ordinal=2)
            self.wait_for_job()
        kubectl("delete pvc data-berth-0 data-berth-1")
        self.upgrade()
        self.assert_serves_device()
        self.replace_first_node()

    def replace_first_node(self) -> None:
        """Replaces the node that could otherwise form a second cluster."""
        old = self.pods["berth-0"]
        kubectl("delete pvc data-berth-0 --wait=false")
        kubectl("delete pod berth-0 --wait=false")
        self.run_until("a new pod", lambda: self.pods.get("berth-0", old) is not old)
        self.run_until("the removal", partial(self.berth, "cluster remove berth-0"))
        self.assert_serves_device()

    def test_nodes_serve_only_after_a_successful_restore(self) -> None:
        self.upgrade(replicas=1)
        self.save_device()
        self.values["backup"] = {"claim": "backups"}
        self.assertIn("learner", self.upgrade())
        self.wait_for_rollout()
        for node in NODES[1:]:
            self.run_until(f"the promotion of {node}", partial(self.berth, f"cluster promote {node}"))
        self.assert_serves_device()
        self.run_until("a backup", lambda: list(self.work.glob("claims/**/*.done")))

        self.stop_nodes()
        self.start_job("backup", "verify", BACKUPS)
        self.wait_for_job()
        self.assert_refused("data-berth-0 exists", maintenance={"enabled": True, "args": ["restore", BACKUPS]})
        self.stop_nodes()
        kubectl("delete pvc -l app.kubernetes.io/instance=berth")
        self.start_job("restore", f"{BACKUPS}/wrong")
        self.assert_refused("has not finished")
        self.wait_for_job("failed")
        self.assert_refused("failed; correct")

        # Without the Job, Helm knows as little as `helm template` does.
        kubectl("delete jobs --all")
        self.upgrade()
        for node in NODES:
            self.run_until(f"the refusal of {node}", partial(self.waits_for_data, node))

        self.stop_nodes()
        kubectl("delete pvc -l app.kubernetes.io/instance=berth")
        self.start_job("restore", BACKUPS)
        self.wait_for_job()
        self.upgrade()
        self.assert_serves_device()

        for node in NODES[1:]:
            self.run_until(f"the removal of {node}", partial(self.berth, f"cluster remove {node}"))
        self.upgrade(replicas=1)
        self.assert_serves_device(NODES[:1])

    def waits_for_data(self, node: str) -> bool:
        try:
            fetch(f"http://{node}.{DOMAIN}:7402/readyz")
        except OSError as error:
            return "forbids a new cluster" in str(error)
        self.fail(f"{node} is ready without data")

    def test_new_release_starts_from_a_copy_of_an_encrypted_file(self) -> None:
        self.values |= {"replicas": 1, "secret": "keys"}
        self.upgrade()
        self.save_device()
        words = run(BERTH, "backup", "keygen", "--out", self.keys / "key").split()
        recipient = next(word for word in words if word.startswith("age1"))
        self.berth(f"backup --out {self.keys}/file --recipient {recipient}")
        run("helm", "uninstall", "berth")
        self.run_until("the end of all pods", lambda: not self.objects("pods"))
        kubectl("delete pvc data-berth-0")
        self.start_job("restore", "/etc/berth/secrets/file", "--identity=/etc/berth/secrets/key", "--as-new-cluster")
        self.wait_for_job()
        self.upgrade()
        self.assert_serves_device(NODES[:1])

    def test_restricted_namespace_admits_all_pods_and_evicts_unready_gateways(self) -> None:
        # The custom resources need operators that are not installed.
        manifests = helm(OWN_SECRETS | {"monitoring": {"dashboard": True}}, "template", "berth", CHART)
        kubectl("apply --validate=strict --warnings-as-errors -f -", manifests)
        self.wait_until("five nodes and two gateways", lambda: len(self.objects("pods")) == 7)
        for name in self.objects("pods"):
            self.request("PATCH", f"pods/{name}/status", {"status": {"phase": "Running"}})
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
            if "gateway" in name:
                self.request("POST", f"pods/{name}/eviction", eviction)
            else:
                with self.assertRaisesRegex(OSError, "disruption budget"):
                    self.request("POST", f"pods/{name}/eviction", eviction)

        section = (DEPLOY.parent / "docs/kubernetes.md").read_text().split("## Agent")[1]
        sidecar = yaml.safe_load(section.split("```")[1].removeprefix("yaml"))
        self.request("POST", "pods?fieldValidation=Strict", sidecar | {"metadata": {"name": "app"}})
