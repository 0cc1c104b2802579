"""Tests packaging/docker and packaging/kubernetes without a container engine.

Start it with test-containers.sh, which provides private namespaces.
"""

import json
import os
import re
import signal
import sys
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]
from containers_kubernetes import check_kubernetes
from containers_runtime import (
    HANG_SECONDS,
    PACKAGING,
    SUBNET,
    WORK,
    Container,
    Stage,
    add_address,
    build_image,
    read_last_stage,
    run,
    set_dns,
    wait_for,
)


def wait_until_healthy(*nodes: Container) -> None:
    # Not short-circuited: a node that has exited must fail the test immediately.
    wait_for("the health checks", lambda: sum(node.healthy() for node in nodes) == len(nodes))


def check_page_size() -> None:
    """The image and the Debian package must start on any arm64 kernel, whichever one built them."""
    setting = r"^(ENV|export) AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE[ ?]*= ?16$"
    for path in (PACKAGING / "docker/Dockerfile", PACKAGING.parent / "Makefile"):
        before_build = path.read_text().split("cargo build")[0]
        assert re.search(setting, before_build, re.MULTILINE), f"{path} sets no page size"


def check_default_command(stage: Stage, host: Container) -> None:
    port = stage["EXPOSE"][0]
    options = {"ports": [f"127.0.0.1:{port}:{port}"], "volumes": [f"data:{stage['VOLUME'][0]}"]}
    node = Container("single", stage, options, f"{SUBNET}.2")
    node.start()
    wait_until_healthy(node)
    host.reach(f"127.0.0.1:{port}")
    host.kv("put", "greeting", "alone")
    assert host.kv("get", "greeting") == "alone"
    node.stop()

    # A new cluster for other containers is open only on request.
    exposed = Container("exposed", stage, {"environment": {"ADVERTISE_ADDR": f"exposed:{port}"}},
                        f"{SUBNET}.8")
    exposed.start()
    assert exposed.process.wait(HANG_SECONDS) == 2 and "--insecure" in exposed.log(), exposed.log()

    # With one variable, the same volume serves other containers, like a service of a CI job.
    address = f"{node.name}:{port}"
    set_dns(node.name, node.address)
    node.service["environment"] = {"ADVERTISE_ADDR": address}
    node.start()
    wait_until_healthy(node)
    job = Container("job", stage, {"environment": {"STRATA_ENDPOINTS": address}}, f"{SUBNET}.6")
    job.reach(address)
    job.kv("append", "greeting", " no more")
    assert job.kv("get", "greeting") == "alone no more"
    node.stop()

    # A command with its own flags overrides the variable.
    node.service["command"] = [
        "node", "--id=1", f"--addr=0.0.0.0:{port}", f"--advertise-addr=127.0.0.1:{port}",
        f"--data-dir={stage['VOLUME'][0]}", f"--initial-cluster=1=127.0.0.1:{port}"]
    node.start()
    wait_until_healthy(node)
    host.reach(f"127.0.0.1:{port}")
    assert host.kv("get", "greeting") == "alone no more"
    node.stop()


def check_up(stage: Stage) -> None:
    options = {"command": ["up"], "volumes": [f"up-data:{stage['VOLUME'][0]}"]}
    cluster = Container("local", stage, options, f"{SUBNET}.7")
    cluster.start()
    wait_for("strata up", lambda: cluster.healthy() and "cluster ready" in cluster.log())
    cluster.kv("put", "greeting", "three")
    cluster.stop()


def host_container(name: str, stage: Stage, service: dict[str, Any]) -> Container:
    """A client in the host's network, with the host's /etc/hosts."""
    host = Container(name, stage, service)
    run("mount", "--bind", WORK / "hosts", host.root / "etc/hosts")
    return host


def check_compose(stage: Stage, services: dict[str, Any]) -> None:
    # Every `docker compose up` runs this service, and all but the first must keep the certificates.
    init = Container("init", stage, services.pop("init"))
    for _ in range(2):
        init.start()
        assert init.process.wait(HANG_SECONDS) == 0, init.log()
    admin = {"environment": {"STRATA_PROFILE": "/etc/strata/cluster/admin"},
             "volumes": ["config:/etc/strata:ro"]}
    host = host_container("admin", stage, admin)
    nodes = [Container(name, stage, service, f"{SUBNET}.{number}")
             for number, (name, service) in enumerate(services.items(), 11)]
    first, second, third = nodes
    for node in nodes:
        set_dns(node.name, node.address)
    app = Container("app", stage, admin, f"{SUBNET}.3")

    first.start()
    app.reach(first.advertised())
    assert not first.healthy(), "the health check passes before the cluster is bootstrapped"
    second.start()
    third.start()
    wait_until_healthy(*nodes)
    for node in nodes:
        app.reach(node.advertised())
        host.reach(node.advertised())
    assert json.loads(app.strata("auth", "status", "--format=json"))["enabled"]
    app.kv("put", "greeting", "hello")
    for client in (host, *nodes):
        assert client.kv("get", "greeting") == "hello"

    # A recreated container may get a different IP address.
    first.stop()
    host.kv("append", "greeting", " again")
    first.set_address(f"{SUBNET}.21")
    set_dns(first.name, first.address)
    first.start()
    wait_until_healthy(first)
    # Now a quorum requires the restarted node.
    second.stop()
    app.kv("append", "greeting", "!")
    assert host.kv("get", "greeting") == "hello again!"
    second.start()
    wait_until_healthy(second)

    # A node whose volume is lost joins as a new store.
    third.stop()
    run("find", WORK / third.service["volumes"][0].split(":")[0], "-mindepth", "1", "-delete")
    third.service["command"].append(f"--join={first.advertised()},{second.advertised()}")
    third.start()
    wait_until_healthy(third)
    first.strata("store", "drain", "3")
    # Now a quorum requires the new store.
    first.stop()
    assert app.kv("get", "greeting") == "hello again!"
    second.stop()
    third.stop()


def main() -> None:
    if os.getpid() != 1:
        sys.exit("run scripts/containers/test-containers.sh instead")
    # PID 1 ignores signals that have no handler.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    os.umask(0o022)
    check_page_size()
    stage = read_last_stage()
    services = yaml.safe_load((PACKAGING / "docker/compose.yaml").read_text())["services"]
    binary = Path(sys.argv[1]).read_bytes()
    run("mount", "--no-mtab", "-t", "tmpfs", "-o", "size=8g", "tmpfs", WORK)
    build_image(stage, binary)
    # Without a fixed MAC address, the bridge's would change as ports are added.
    run("ip", "link", "add", "name", "br0", "address", "02:00:00:00:00:01", "type", "bridge")
    add_address([], "br0", f"{SUBNET}.1")
    for interface in ("lo", "br0"):
        run("ip", "link", "set", interface, "up")
    (WORK / "hosts").write_text(f"127.0.0.1 {' '.join(services)}\n")
    try:
        check_default_command(stage, host_container("host", stage, {}))
        check_up(stage)
        check_compose(stage, services)
        check_kubernetes(stage)
    except Exception:
        for log in sorted(WORK.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()}", file=sys.stderr)
        raise
    print("containers: the single node, the Compose cluster and the StatefulSet passed")


if __name__ == "__main__":
    main()
