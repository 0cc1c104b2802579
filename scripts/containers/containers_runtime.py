"""Runs the Dockerfile's last stage without a container engine.

This machine's /usr replaces the base image, a hosts file replaces DNS, and socat publishes ports.
"""

import json
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

PACKAGING = Path(__file__).resolve().parents[2] / "packaging"
WORK = Path("/run")
IMAGE = WORK / "image"
SUBNET = "192.0.2"
HAS_IPV6 = Path("/proc/sys/net/ipv6").exists()
HANG_SECONDS = 120
# Anything else could change a container's behaviour without the test noticing.
INSTRUCTIONS = {"FROM", "RUN", "COPY", "USER", "VOLUME", "EXPOSE", "ENV", "HEALTHCHECK",
                "STOPSIGNAL", "ENTRYPOINT", "CMD"}
SERVICE_KEYS = {"build", "restart", "stop_grace_period", "read_only", "cap_drop", "security_opt",
                "user", "entrypoint", "command", "environment", "ports", "volumes", "depends_on"}

Stage = dict[str, list[str]]


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True, timeout=2 * HANG_SECONDS).strip()


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + HANG_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)


def add_address(enter: list[str], interface: str, address: str) -> None:
    """Gives an interface an IPv4 address and its IPv6 counterpart."""
    run(*enter, "ip", "address", "add", f"{address}/24", "dev", interface)
    if HAS_IPV6:
        run(*enter, "ip", "address", "add", f"{ipv6(address)}/64", "dev", interface, "nodad")


def ipv6(address: str) -> str:
    return f"2001:db8::{address.split('.')[-1]}"


def read_last_stage() -> Stage:
    stage: Stage = {}
    for line in (PACKAGING / "docker/Dockerfile").read_text().replace("\\\n", "").splitlines():
        if line and not line.startswith("#"):
            instruction, argument = line.split(maxsplit=1)
            if instruction == "FROM":
                stage = {}
            stage.setdefault(instruction, []).append(argument)
    assert stage.keys() == INSTRUCTIONS, f"missing or unsupported: {stage.keys() ^ INSTRUCTIONS}"
    return stage


def build_image(stage: Stage, binary: bytes) -> None:
    for name in ("dev", "etc", "proc"):
        (IMAGE / name).mkdir(parents=True)
    for name in ("usr", "bin", "sbin", "lib", "lib64"):
        if Path("/", name).exists():
            run("mount", "-o", "bind,ro,X-mount.mkdir", f"/{name}", IMAGE / name)
    for name in ("etc/passwd", "etc/group", "etc/hosts"):
        (IMAGE / name).touch()
    (IMAGE / "etc/nsswitch.conf").write_text("hosts: files\n")
    (IMAGE / "etc/login.defs").write_text("UID_MAX 60000\n")
    for name in ("dev/null", "dev/urandom"):
        (IMAGE / name).touch()
        run("mount", "--bind", f"/{name}", IMAGE / name)
    for command in stage["RUN"]:
        if not command.startswith("apt-get"):
            run("chroot", IMAGE, "sh", "-c", command)
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", IMAGE / "usr/local/bin")
    for *_, source, target in (copy.split() for copy in stage["COPY"] if "/bin/" in copy):
        path = Path(f"{IMAGE}{target}")
        path.write_bytes(binary if source == "/strata" else (PACKAGING.parent / source).read_bytes())
        path.chmod(0o755)


def set_dns(name: str, address: str | None) -> None:
    """Sets or removes the address that a name has in all containers."""
    hosts = IMAGE / "etc/hosts"
    others = [line for line in hosts.read_text().splitlines(True) if line.split()[1] != name]
    hosts.write_text("".join(others) + (f"{address} {name}\n" if address else ""))


class Container:
    """A Compose service with its own root and, given an address, its own network namespace."""

    def __init__(self, name: str, stage: Stage, service: dict[str, Any], address: str = "") -> None:
        assert service.keys() <= SERVICE_KEYS, f"unsupported: {service.keys() - SERVICE_KEYS}"
        self.name, self.stage, self.service = name, stage, service
        self.root = WORK / name
        self.mount_root()
        self.enter: list[str] = []
        if address:
            self.enter = ["nsenter", f"--net=/run/netns/{name}"]
            run("ip", "netns", "add", name)
            run("ip", "link", "add", "name", name, "type", "veth", "peer", "eth0", "netns", name)
            run("ip", "link", "set", "dev", name, "master", "br0", "up")
            for interface in ("lo", "eth0"):
                run(*self.enter, "ip", "link", "set", interface, "up")
            self.set_address(address)

    def mount_root(self) -> None:
        run("mount", "-o", "rbind,X-mount.mkdir", IMAGE, self.root)
        if self.service.get("read_only"):
            run("mount", "-o", "remount,bind,ro", self.root)
        for volume in self.service.get("volumes", []):
            source, target, *mode = volume.split(":")
            assert Path(f"{IMAGE}{target}").is_dir(), f"{target} is not in the image"
            if not (WORK / source).exists():
                run("cp", "-a", f"{IMAGE}{target}", WORK / source)
            run("mount", "-o", ",".join(["bind", *mode]), WORK / source, f"{self.root}{target}")

    def set_address(self, address: str) -> None:
        self.address = address
        run(*self.enter, "ip", "address", "flush", "dev", "eth0", "scope", "global")
        add_address(self.enter, "eth0", address)

    def command(self, *arguments: str) -> list[str]:
        """Wraps a command to run as PID 1 with the container's user and environment."""
        user, group = self.service.get("user", self.stage["USER"][-1]).split(":")
        assert int(user) != 0, f"{self.name} runs as root"
        privileges = [f"--reuid={user}", f"--regid={group}", "--clear-groups"]
        if "ALL" in self.service.get("cap_drop", []):
            privileges.append("--bounding-set=-all")
        if "no-new-privileges:true" in self.service.get("security_opt", []):
            privileges.append("--no-new-privs")
        environment = ["PATH=/usr/local/bin:/usr/bin:/bin", *shlex.split(" ".join(self.stage["ENV"]))]
        environment += [f"{k}={v}" for k, v in self.service.get("environment", {}).items()]
        return [*self.enter, "unshare", "--pid", "--fork", f"--mount-proc={self.root}/proc",
                "chroot", str(self.root), "setpriv", *privileges, "env", "-i", *environment,
                *arguments]

    def start(self) -> None:
        entrypoint = self.service.get("entrypoint", json.loads(self.stage["ENTRYPOINT"][-1]))
        arguments = self.service.get("command", json.loads(self.stage["CMD"][-1]))
        with (WORK / f"{self.name}.log").open("a") as log:
            self.process = subprocess.Popen(self.command(*entrypoint, *arguments),
                                            stdout=log, stderr=log)
        self.proxies = [self.publish(*ports.split(":")) for ports in self.service.get("ports", [])]

    def publish(self, host: str, published: str, port: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            ["socat", f"TCP4-LISTEN:{published},bind={host},reuseaddr,fork",
             f"TCP4:{self.address}:{port}"], stderr=subprocess.DEVNULL, start_new_session=True)

    def stop(self) -> None:
        wrapper = self.process.pid
        node = int(Path(f"/proc/{wrapper}/task/{wrapper}/children").read_text())
        os.kill(node, signal.Signals[self.stage["STOPSIGNAL"][-1]])
        code = self.process.wait(HANG_SECONDS)
        assert code == 0, f"{self.name} stopped with exit code {code}"
        for proxy in self.proxies:
            os.killpg(proxy.pid, signal.SIGKILL)
            proxy.wait()

    def log(self) -> str:
        return (WORK / f"{self.name}.log").read_text()

    def succeeds(self, *arguments: str) -> bool:
        return subprocess.run(self.command(*arguments), capture_output=True, check=False,
                              timeout=HANG_SECONDS).returncode == 0

    def healthy(self) -> bool:
        assert self.process.poll() is None, f"{self.name} exited with {self.process.returncode}"
        return self.succeeds("sh", "-c", self.stage["HEALTHCHECK"][-1].split("CMD ", 1)[1])

    def reach(self, address: str) -> None:
        wait_for(f"{self.name} to reach {address}", lambda: self.succeeds("curl", f"{address}/healthz"))

    def advertised(self) -> str:
        [published] = self.service["ports"]
        return f"{self.name}:{published.split(':')[1]}"

    def strata(self, *arguments: str) -> str:
        return run(*self.command("strata", f"--timeout={HANG_SECONDS}", *arguments))

    def kv(self, *arguments: str) -> str:
        return self.strata("kv", *arguments)
