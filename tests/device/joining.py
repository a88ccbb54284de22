"""Installs an emulated device with install.sh. It then joins as a site, as a till and as a client agent, each time with
nothing but an invitation file."""

import argparse
import functools
import json
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from lab import LICTOR, http, passed, run, start, until, write
from machine import HOST, Machine

CONFIG = "/etc/lictor.d"
# A second address of the host on the device's LAN.
SHOP_SERVER = "10.0.2.3"

# Emulated plugins need more CPU time than real ones.
FLEET = """
assignment "greeting" {
  plugin "script" {
    bundled = true
    limits { cpu = "20s" wall = "60s" }
  }
  check {
    name     = "NAME"
    plugin   = "script"
    interval = "5s"
    timeout  = "60s"
    source   = "greeting.js"
  }
}
"""


class Server:
    """A server on the host that `lictor init` has set up."""

    def __init__(self, name: str, address: str, *flags: str) -> None:
        self.name, self.address = name, address
        self.config = Path(name, "config").absolute()
        directories = (f"-config-dir={self.config}", f"-data-dir={name}/data")
        names = (f"-datacenter={name}", f"-node={name}-server")
        run(LICTOR, "init", *directories, *names, f"-bind={address}", f'-hcl=client_addr = "{address}"', *flags)
        self.token = (self.config / "management.token").read_text().strip()
        self.start()

    def start(self) -> None:
        self.process = start(self.name, LICTOR, "agent", f"-config-dir={self.config}")
        until(f"the server of {self.name}", lambda: self.get("acl/token/self"))

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()

    def get(self, path: str) -> Any:
        return http("GET", f"http://{self.address}:8500/v1/{path}", headers={"X-Consul-Token": self.token})

    def run(self, *arguments: str) -> str:
        return run(LICTOR, *arguments, CONSUL_HTTP_ADDR=f"{self.address}:8500", CONSUL_HTTP_TOKEN=self.token).strip()


class Device:
    def __init__(self, machine: Machine, release: Path) -> None:
        self.machine, self.shell = machine, machine.shell
        server = ThreadingHTTPServer((HOST, 0), functools.partial(QuietHandler, directory=release))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.release_url = f"http://{HOST}:{server.server_port}"

    def install(self) -> str:
        # BusyBox provides the tools that this small system lacks, such as awk and wget.
        return self.shell(f"""
            mkdir -p /opt/bin; busybox --install -s /opt/bin; export PATH=$PATH:/opt/bin
            wget -qO- {self.release_url}/install.sh | sh -s {self.release_url}""")

    def reimage(self, invitation: str, options: str) -> None:
        """Leaves the disk as a new image has it, and cuts the power."""
        self.shell(f"""
            systemctl disable --now lictor
            rm -rf /var/lib/lictor/* /var/lib/lictor-files {CONFIG}/init* {CONFIG}/*.token""")
        self.machine.write(f"{CONFIG}/invitation", invitation)
        self.machine.write(f"{CONFIG}/init.env", f'LICTOR_INIT_OPTIONS="{options}"')
        self.shell("sync")
        self.machine.cut_power()

    def unit(self, name: str, field: str) -> str:
        return self.shell(f"systemctl show --value -p {field} {name}")

    def wait_for_first_boot(self) -> None:
        until("the agent's service", lambda: self.unit("lictor", "ActiveState") == "active")
        until("the end of lictor-init", lambda: self.unit("lictor-init", "ActiveState") != "activating")
        assert self.unit("lictor-init", "Result") == "success", self.shell("journalctl -b -u lictor-init")
        self.shell(f"test ! -e {CONFIG}/invitation")

    def expect_secure(self, token_file: str, doctor_flags: str = "") -> None:
        until("a clean doctor", lambda: self.shell(f"lictor doctor -token-file={CONFIG}/{token_file} {doctor_flags}"))
        for path in ("catalog/nodes", "catalog/services", "health/state/any", "agent/members", "agent/checks"):
            response = self.shell(f"busybox wget -qO- http://127.0.0.1:8500/v1/{path}")
            assert not json.loads(response), f"an anonymous caller reads {path}: {response}"
        # Root's commands would use the token files.
        for command in ("kv put price 1", "info", "acl bootstrap"):
            response = self.shell(f"! chroot --userspec=65534:65534 / lictor {command}")
            assert "403" in response, f"lictor {command}: {response}"
        assert self.unit("lictor", "NRestarts") == "0", "systemd has restarted the agent"


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


def expect_script_check(hub: Server, site: str, node: str, name: str) -> None:
    """Rolls out a check with a new name, so that no earlier result can pass for it."""
    write("fleet/fleet.hcl", FLEET.replace("NAME", name))
    write("fleet/greeting.js", 'passing("hello");')
    hub.run("fleet", "apply", "-detach", "fleet")

    def has_run() -> bool:
        checks = hub.get(f"health/node/{node}?dc={site}") or []
        return any(check["Name"] == name and "hello" in check["Output"] for check in checks)

    until(f"the hub's script check on {node}", has_run)


def join_as_site(device: Device, hub: Server, invitation: str) -> None:
    hub.stop()
    device.reimage(invitation, "-node=device -datacenter=shop-1")
    device.machine.boot()
    until("a failed attempt", lambda: "next attempt" in device.shell("journalctl -b -u lictor-init"))
    until("the end of the boot", lambda: device.unit("multi-user.target", "ActiveState") == "active")
    hub.start()
    device.wait_for_first_boot()
    expect_script_check(hub, "shop-1", "device", "first-boot")
    device.expect_secure("management.token")
    passed("a site: joined once the hub was reachable, erased the invitation, and runs the hub's script check")

    device.machine.cut_power()
    device.machine.boot()
    expect_script_check(hub, "shop-1", "device", "second-boot")
    device.expect_secure("management.token")
    assert device.unit("lictor-init", "ConditionResult") == "no"
    passed("the same after a power cut")

    before = device.unit("lictor", "MainPID")
    device.machine.shell("echo >>/usr/lib/lictor/first-boot")
    printed = device.install()
    assert device.unit("lictor", "MainPID") not in (before, "0"), printed
    until("the site after the upgrade", lambda: hub.get("catalog/nodes?dc=shop-1"))
    passed("install.sh again: restarted the agent")
    # The device is about to get another role, and a site without a server would hold up rollouts.
    hub.run("site", "remove", "shop-1")


def join_as_till(device: Device, hub: Server, invitation: str) -> None:
    device.reimage(invitation, "-node=till -role=client")
    run("ip", "address", "add", f"{SHOP_SERVER}/24", "dev", "lan")
    shop = Server("shop-2", SHOP_SERVER, f"-join={invitation}")
    device.machine.boot()
    device.wait_for_first_boot()
    expect_script_check(hub, "shop-2", "till", "at-the-till")
    device.expect_secure("agent.token")
    shop.stop()
    passed("a till: found its shop's server, joined with the same invitation, and runs the hub's script check")


def join_as_client(device: Device, hub: Server) -> None:
    device.reimage(hub.run("invite"), "-node=client")
    device.machine.boot()
    device.wait_for_first_boot()
    until("the client agent in the catalog", lambda: hub.get("catalog/node/client"))
    # This hub has only one server.
    device.expect_secure("agent.token", "-skip=failure-tolerance")
    passed("a client agent of the hub's own cluster")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("pages", choices=["4k", "16k"])
    parser.add_argument("--roles", nargs="*", choices=["site", "till", "client"], default=["site", "till", "client"])
    options = parser.parse_args()
    machine = Machine(options.pages, memory_mib=128, disk_mib=128, package=None, seed=1)
    machine.use_lan()
    machine.boot()
    try:
        device = Device(machine, options.release)
        printed = device.install()
        assert "lictor init -start" in printed, printed
        passed(printed.splitlines()[0])
        hub = Server("hub", HOST)
        invitation = hub.run("invite", "-site", "-uses=10", "-clients=1")
        if "site" in options.roles:
            join_as_site(device, hub, invitation)
        if "till" in options.roles:
            join_as_till(device, hub, invitation)
        if "client" in options.roles:
            join_as_client(device, hub)
    finally:
        machine.save_journal()


main()
