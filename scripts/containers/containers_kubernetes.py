"""Runs the pods of packaging/kubernetes through the procedures in docs/containers.md.

The test takes the place of the StatefulSet controller, the kubelet and the cluster's DNS. It sends
the manifest's probes but ignores their periods and thresholds, which depend on machine speed.
"""

import json
import os
import re
import ssl
import subprocess
import urllib.request
from http.client import HTTPException
from itertools import count
from typing import Any

import yaml  # type: ignore[import-untyped]
from containers_runtime import (
    HANG_SECONDS,
    HAS_IPV6,
    IMAGE,
    PACKAGING,
    SUBNET,
    WORK,
    Container,
    Stage,
    ipv6,
    run,
    set_dns,
    wait_for,
)

# Short, because a container's name is also that of its network interface, which allows 15 bytes.
NAMESPACE, NEW_NAMESPACE = "shop", "rescue"
# The pods' IP addresses. None is used twice.
ADDRESSES = (f"{SUBNET}.{number}" for number in count(100))
# How long CoreDNS caches a record in a default installation.
DNS_CACHE_SECONDS = 30
# Anything else could change a pod's behaviour without the test noticing.
POD_KEYS = {"automountServiceAccountToken", "enableServiceLinks", "terminationGracePeriodSeconds",
            "affinity", "securityContext", "containers", "volumes"}
CONTAINER_KEYS = {"name", "image", "command", "env", "ports", "startupProbe", "livenessProbe",
                  "readinessProbe", "resources", "securityContext", "volumeMounts"}
FOLLOWER_KEYS = {"name", "image", "args", "envFrom", "env", "resources", "securityContext",
                 "volumeMounts"}

Manifest = dict[str, Any]


def read_manifests() -> tuple[Manifest, Manifest]:
    """Returns the StatefulSet and the client Service, after checking what a schema cannot."""
    objects = {(manifest["kind"], manifest["metadata"]["name"]): manifest
               for path in (PACKAGING / "kubernetes").glob("*.yaml")
               for manifest in yaml.safe_load_all(path.read_text())}
    statefulset = objects.pop(("StatefulSet", "strata"))
    spec = statefulset["spec"]
    peers = objects.pop(("Service", spec["serviceName"]))["spec"]
    service = objects.pop(("Service", "strata"))
    budget = objects.pop(("PodDisruptionBudget", "strata"))["spec"]
    assert not objects, f"unsupported: {list(objects)}"

    pod = spec["template"]["spec"]
    [container] = pod["containers"]
    assert pod.keys() == POD_KEYS, f"missing or unsupported: {pod.keys() ^ POD_KEYS}"
    assert container.keys() == CONTAINER_KEYS, (
        f"missing or unsupported: {container.keys() ^ CONTAINER_KEYS}")
    [apart] = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    for selector in (spec["selector"]["matchLabels"], budget["selector"]["matchLabels"],
                     apart["labelSelector"]["matchLabels"], peers["selector"],
                     service["spec"]["selector"]):
        assert selector == spec["template"]["metadata"]["labels"], f"{selector} selects no pod"
    # The test starts pods and publishes their names before they are ready, and sets no service links.
    assert spec["podManagementPolicy"] == "Parallel"
    assert peers["clusterIP"] == "None" and peers["publishNotReadyAddresses"]
    assert not pod["enableServiceLinks"]
    # With that policy, Kubernetes before 1.34 waits only for readiness during a rolling update.
    assert container["readinessProbe"].get("initialDelaySeconds", 0) > DNS_CACHE_SECONDS, (
        "the next pod may stop while this one's old address is cached")
    return statefulset, service


def privileges(pod: Manifest) -> dict[str, Any]:
    """Translates the security context of a pod with one container into Compose's terms."""
    security = pod["securityContext"] | pod["containers"][0]["securityContext"]
    return {
        "user": f"{security['runAsUser']}:{security['runAsGroup']}",
        "read_only": security["readOnlyRootFilesystem"],
        "cap_drop": security["capabilities"]["drop"],
        "security_opt": [] if security["allowPrivilegeEscalation"] else ["no-new-privileges:true"],
    }


def create_secrets(namespace: str) -> None:
    """Runs the commands of docs/containers.md. A directory takes the place of each Secret."""
    prepared = WORK / f"{namespace}-cluster"
    run(IMAGE / "usr/local/bin/strata", "init", prepared, "--nodes", f"strata.{namespace}.svc:2379",
        "--host", f"*.strata-peers.{namespace}.svc")
    # The default mode of a Secret's files.
    run("chmod", "-R", "a+rX", prepared)
    for name, source in (("strata-node", "node1"), ("strata-admin", "admin")):
        (prepared / source).rename(WORK / f"{namespace}-{name}")


def secret_volume(pod: Manifest, namespace: str) -> str:
    """Translates the mount of a pod's only Secret into Compose's terms."""
    [volume] = pod["volumes"]
    [mount] = [mount for mount in pod["containers"][0]["volumeMounts"]
               if mount["name"] == volume["name"]]
    return f"{namespace}-{volume['secret']['secretName']}:{mount['mountPath']}:ro"


def expand(text: str, environment: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], text)


def environment_of(container: Manifest, fields: dict[str, str],
                   secret: dict[str, str]) -> dict[str, str]:
    """Evaluates a container's variables in order, because each may refer to earlier ones."""
    environment = dict(secret)
    for variable in container["env"]:
        environment[variable["name"]] = (
            expand(variable["value"], environment) if "value" in variable
            else fields[variable["valueFrom"]["fieldRef"]["fieldPath"]])
    return environment


class Pod(Container):
    """One ordinal of the StatefulSet with its volume, which outlives a deletion of the pod."""

    def __init__(self, stage: Stage, statefulset: Manifest, ordinal: int, namespace: str) -> None:
        self.pod_name, self.namespace = f"{statefulset['metadata']['name']}-{ordinal}", namespace
        name, spec = f"{namespace}-{self.pod_name}", statefulset["spec"]
        self.dns_name = f"{self.pod_name}.{spec['serviceName']}.{namespace}.svc"
        [self.spec] = spec["template"]["spec"]["containers"]

        [claim], [mount, _] = spec["volumeClaimTemplates"], self.spec["volumeMounts"]
        assert mount["name"] == claim["metadata"]["name"]
        self.volume = WORK / f"{mount['name']}-{name}"
        # Unlike a Docker volume, a claim belongs to root and is writable only through fsGroup.
        self.volume.mkdir()
        os.chown(self.volume, 0, spec["template"]["spec"]["securityContext"]["fsGroup"])
        self.volume.chmod(0o2775)
        self.replace_volume()

        self.uses_ipv6 = False
        super().__init__(name, stage, {
            "entrypoint": self.spec["command"],
            "command": [],
            **privileges(spec["template"]["spec"]),
            "volumes": [f"{self.volume.name}:{mount['mountPath']}",
                        secret_volume(spec["template"]["spec"], namespace)],
        }, next(ADDRESSES))

    @property
    def ip(self) -> str:
        """The address that Kubernetes reports, publishes and probes."""
        return ipv6(self.address) if self.uses_ipv6 else self.address

    def start(self) -> None:
        fields = {"metadata.name": self.pod_name, "metadata.namespace": self.namespace,
                  "status.podIP": self.ip}
        for text in self.spec["command"]:
            assert not re.search(r"\$\$|\$\(\w+\)", text), f"Kubernetes would expand {text}"
        self.service["environment"] = environment_of(self.spec, fields, {})
        super().start()

    def replace_volume(self) -> None:
        """Leaves what a new ext4 volume contains."""
        run("find", self.volume, "-mindepth", "1", "-delete")
        (self.volume / "lost+found").mkdir(mode=0o700)

    def probe(self, kind: str) -> bool:
        assert self.process.poll() is None, f"{self.name} exited with {self.process.returncode}"
        return self.responds(kind)

    def responds(self, kind: str) -> bool:
        request = self.spec[f"{kind}Probe"]["httpGet"]
        [port] = [port["containerPort"] for port in self.spec["ports"]
                  if port["name"] == request["port"]]
        try:
            host = f"[{self.ip}]" if self.uses_ipv6 else self.ip
            url = f"{request['scheme'].lower()}://{host}:{port}{request['path']}"
            # The kubelet does not verify certificates.
            unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
            urllib.request.urlopen(url, timeout=HANG_SECONDS, context=unverified).close()
        except (OSError, HTTPException):
            return False
        return True

    def wait_until_started(self) -> None:
        wait_for(f"the startup probe of {self.name}", lambda: self.probe("startup"))

    def wait_until_refused(self, earlier_log: str) -> None:
        """Waits until the peers have twice failed to reach the pod, which must not exit for that."""
        def is_refused() -> bool:
            assert self.process.poll() is None, f"{self.name} exited with {self.process.returncode}"
            return self.log().removeprefix(earlier_log).count("cannot reach the new node") >= 2
        wait_for(f"{self.name} to log why it waits", is_refused)

    def assert_live_but_not_ready(self) -> None:
        assert self.probe("liveness"), f"the liveness probe would kill {self.name}"
        assert not self.probe("readiness"), f"{self.name} is ready"


class Cluster:
    """The StatefulSet's pods, and a client that knows only the Service."""

    def __init__(self, stage: Stage, namespace: str) -> None:
        statefulset, service = read_manifests()
        create_secrets(namespace)
        self.pods = [Pod(stage, statefulset, ordinal, namespace)
                     for ordinal in range(statefulset["spec"]["replicas"] + 1)]
        self.running: list[Pod] = []
        self.service = f"{service['metadata']['name']}.{namespace}.svc"
        options = {"environment": {"STRATA_PROFILE": "/etc/strata"},
                   "volumes": [f"{namespace}-strata-admin:/etc/strata:ro"]}
        self.client = Container(f"{namespace}-client", stage, options, next(ADDRESSES))
        self.written = ""

    def create(self, pod: Pod, *, publish: bool = True) -> None:
        pod.set_address(next(ADDRESSES))
        if publish:
            set_dns(pod.dns_name, pod.ip)
        pod.start()
        self.running.append(pod)

    def delete(self, *pods: Pod) -> None:
        set_dns(self.service, None)
        for pod in pods:
            pod.stop()
            set_dns(pod.dns_name, None)
            self.running.remove(pod)

    def wait_until_ready(self, *pods: Pod) -> None:
        for pod in pods:
            pod.wait_until_started()
        # Not short-circuited: a node that has exited must fail the test immediately.
        wait_for("the readiness probes",
                 lambda: sum(pod.probe("readiness") for pod in pods) == len(pods))
        for pod in pods:
            assert pod.probe("liveness"), f"the liveness probe would kill {pod.name}"

    def strata(self, *arguments: str) -> str:
        def route_to_ready_pod() -> bool:
            ready = next((pod for pod in self.running if pod.probe("readiness")), None)
            set_dns(self.service, ready.ip if ready else None)
            return ready is not None
        wait_for("an endpoint of the Service", route_to_ready_pod)
        return self.client.strata(*arguments)

    def assert_serves(self) -> None:
        """Checks that a write succeeds and that all earlier writes are still there."""
        self.strata("kv", "append", "writes", "x")
        self.written += "x"
        assert self.strata("kv", "get", "writes") == self.written

    def assert_stores(self, expected: dict[int, Pod]) -> None:
        stores = json.loads(self.strata("store", "list", "--format=json"))
        found = {store["store_id"]: store["address"].split(":")[0]
                 for store in stores if store["health"] != "removed"}
        assert found == {number: pod.dns_name for number, pod in expected.items()}, stores


def check_bootstrap(cluster: Cluster) -> None:
    first, second, third, _ = cluster.pods
    for pod in (first, second):
        cluster.create(pod)
        pod.wait_until_started()
        pod.assert_live_but_not_ready()
    # A pod that is evicted during the bootstrap must resume it.
    cluster.delete(first)
    cluster.create(first)
    cluster.create(third)
    cluster.wait_until_ready(first, second, third)
    cluster.assert_serves()
    cluster.assert_stores({1: first, 2: second, 3: third})


def check_http_api(cluster: Cluster) -> None:
    def get(*options: str) -> str:
        return run(*cluster.client.command("curl", "--silent", "--cacert", "/etc/strata/ca.pem",
                                           *options, f"https://{cluster.service}:2379/api/kv/writes"))

    assert get("--cert", "/etc/strata/cert.pem", "--key", "/etc/strata/key.pem") == cluster.written
    assert json.loads(get())["status"] in (401, 403), "a stranger can read"


def follower_pod(stage: Stage, secret: dict[str, str]) -> Container:
    """The pod of the backup's Deployment, with the image's volume."""
    spec = yaml.safe_load((PACKAGING / "kubernetes/backup/follower.yaml").read_text())["spec"]
    pod, labels = spec["template"]["spec"], spec["template"]["metadata"]["labels"]
    [container] = pod["containers"]
    nodes = read_manifests()[0]["spec"]["template"]
    assert pod.keys() <= POD_KEYS and container.keys() == FOLLOWER_KEYS, "unsupported keys"
    assert spec["replicas"] == 1 and spec["strategy"]["type"] == "Recreate", "followers would compete"
    assert spec["selector"]["matchLabels"] == labels
    assert not nodes["metadata"]["labels"].items() <= labels.items(), "it would count as a node"
    assert container["image"] == nodes["spec"]["containers"][0]["image"]
    environment = environment_of(container, {"metadata.namespace": NAMESPACE}, secret)
    options = {"command": [expand(word, environment) for word in container["args"]],
               "environment": environment,
               "volumes": [f"repository:{stage['VOLUME'][0]}", secret_volume(pod, NAMESPACE)]}
    return Container("follower", stage, options | privileges(pod), f"{SUBNET}.5")


def check_follower(cluster: Cluster, stage: Stage) -> None:
    # A directory takes the place of the bucket.
    [volume] = stage["VOLUME"]
    repository = f"{volume}/repository"
    follower = follower_pod(stage, {"REPOSITORY": repository})
    follower.start()

    def is_restorable() -> bool:
        assert follower.process.poll() is None, "the follower exited"
        return follower.succeeds("strata", "backup", "status", repository)

    wait_for("a restorable backup", is_restorable)
    follower.stop()
    cluster.strata("kv", "put", "writes", "mistake")
    follower.strata("backup", "restore", repository, "--overwrite", f"--scratch-dir={volume}")
    follower.strata("backup", "release", repository)
    cluster.assert_serves()


def check_lost_volume(cluster: Cluster) -> None:
    first, second, third, _ = cluster.pods
    # With all pods down, the empty one cannot tell that the cluster exists. It must do no harm.
    cluster.delete(first, second, third)
    first.replace_volume()
    cluster.create(first)
    first.wait_until_started()
    cluster.create(second)
    cluster.create(third)
    cluster.wait_until_ready(second, third)
    wait_for("the peers to refuse the empty volume", lambda: "store 1 lost its data" in first.log())
    first.assert_live_but_not_ready()
    cluster.assert_serves()

    cluster.delete(first)
    first.replace_volume()
    # The peers still get the address of the deleted pod from their DNS cache.
    set_dns(first.dns_name, first.ip)
    earlier_log = first.log()
    cluster.create(first, publish=False)
    first.wait_until_refused(earlier_log)
    set_dns(first.dns_name, first.ip)
    cluster.wait_until_ready(first)
    cluster.strata("store", "drain", "1")
    cluster.assert_stores({4: first, 2: second, 3: third})


def check_scale_up(cluster: Cluster) -> None:
    first, second, third, fourth = cluster.pods
    # Balancing avoids the regions that were just repaired, so the test moves a replica itself.
    cluster.strata("operator", "pause")
    # A container usually starts before its DNS record is published.
    cluster.create(fourth, publish=False)
    fourth.wait_until_refused("")
    set_dns(fourth.dns_name, fourth.ip)
    cluster.wait_until_ready(fourth)
    cluster.assert_stores({4: first, 2: second, 3: third, 5: fourth})
    cluster.strata("region", "move-peer", "2", "--from=2", "--to=5")
    cluster.strata("operator", "resume")


def check_rolling_restart(cluster: Cluster) -> None:
    for pod in reversed(cluster.pods):
        cluster.delete(pod)
        cluster.assert_serves()
        # From here on, probes, peers and the client reach the pod only by IPv6.
        pod.uses_ipv6 = HAS_IPV6
        cluster.create(pod)
        cluster.wait_until_ready(pod)
        # As with `kubectl exec`, whose default endpoint is an IPv4 address.
        assert pod.kv("get", "writes") == cluster.written


def check_scale_down(cluster: Cluster) -> None:
    first, second, third, fourth = cluster.pods
    cluster.strata("store", "drain", "5")
    wait_for("the drained pod to leave the Service", lambda: not fourth.probe("readiness"))
    assert fourth.probe("liveness"), "the liveness probe would kill a drained pod"
    cluster.delete(fourth)
    cluster.assert_stores({4: first, 2: second, 3: third})
    # Now a quorum requires the pod whose volume was replaced.
    cluster.delete(second)
    cluster.assert_serves()


def salvage_pod(stage: Stage, survivor: Pod) -> Container:
    """The pod of packaging/kubernetes/salvage, with the volume of a stopped pod."""
    pod = yaml.safe_load((PACKAGING / "kubernetes/salvage/pod.yaml").read_text())["spec"]
    [container] = pod["containers"]
    assert container["image"] == survivor.spec["image"]
    data, scratch = (mount["mountPath"] for mount in container["volumeMounts"])
    (IMAGE / scratch.lstrip("/")).mkdir()
    options = {"volumes": [f"{survivor.volume.name}:{data}"]}
    salvage = Container("salvage", stage, options | privileges(pod))
    run("mount", "-t", "tmpfs", "-o", "mode=777", "tmpfs", f"{salvage.root}{scratch}")
    return salvage


def check_lost_majority(old: Cluster, stage: Stage) -> None:
    survivor = old.running[0]
    # The last write must have reached the survivor. It has, if a quorum requires that pod.
    assert len(old.running) == 2
    old.delete(*old.running)
    salvage = salvage_pod(stage, survivor).command(
        "strata", "backup", "salvage", "-", "--data-dir", "/var/lib/strata", "--scratch-dir", "/out")
    archive = subprocess.check_output(salvage, timeout=HANG_SECONDS)

    new = Cluster(stage, NEW_NAMESPACE)
    pods = new.pods[:3]
    for pod in pods:
        new.create(pod)
    new.wait_until_ready(*pods)
    restore = pods[0].command("strata", f"--timeout={HANG_SECONDS}",
                              "backup", "restore", "-", "--allow-salvaged", "--users")
    subprocess.check_output(restore, input=archive, timeout=2 * HANG_SECONDS)
    new.written = old.written
    new.assert_serves()
    new.delete(*pods)


def check_kubernetes(stage: Stage) -> None:
    cluster = Cluster(stage, NAMESPACE)
    check_bootstrap(cluster)
    check_http_api(cluster)
    check_follower(cluster, stage)
    check_lost_volume(cluster)
    check_scale_up(cluster)
    # By now there are pods that bootstrapped, that replaced one of those, and that were added.
    check_rolling_restart(cluster)
    check_scale_down(cluster)
    check_lost_majority(cluster, stage)
