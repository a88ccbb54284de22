"""A secured fleet and what runs on it: services with sidecars, checks, plugins and the desired state.

Every node runs the services `web` and `db`. Through the mesh, `web` reaches `db` in its own datacenter and at the hub.
A subclass of `Fleet` decides how an agent gets its certificate and security settings.
"""

import pathlib
import platform
import shutil
import socketserver

from agents import RENDERED_DIRECTORY, Datacenter, expect, in_parallel, wait_for
from network import HUB_LAN, in_background, run, say

HTTP_PORT, REDIS_PORT, LOCAL_UPSTREAM_PORT, HUB_UPSTREAM_PORT = 9000, 6379, 9191, 9192
REDIS = f"127.0.0.1:{REDIS_PORT}"
PLUGIN_CHECK = {"interval": "10s", "config": {"address": REDIS}}

# Every release can run this file, and it needs no build.
PLUGIN = pathlib.Path(__file__).resolve().parents[1] / "cases/data/redis-0.6.wasm"

READ_CATALOG = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } '
RULES = {
    "app": READ_CATALOG + 'key_prefix "load/" { policy = "write" } key_prefix "config/" { policy = "read" }',
    "agent": 'node_prefix "" { policy = "write" } key_prefix "lictor/plugins/" { policy = "read" }',
    "services": 'node_prefix "" { policy = "read" } service_prefix "" { policy = "write" }',
}

DESIRED_STATE = """
assignment "base" {
  keys "config/" {
    values = { edition = "EDITION", currency = "EUR" }
  }
  policy "till" {
    rules = "key_prefix \\"sales/\\" { policy = \\"write\\" }"
  }
  plugin "redis" {
    source = "files/redis.wasm"
    allow { network = ["REDIS"] }
  }
  service {
    name = "cache"
    tags = ["edition-EDITION"]
    check {
      plugin   = "redis"
      interval = "10s"
      config   = { address = "REDIS" }
    }
  }
  template {
    contents    = "{{ key `config/edition` }}"
    destination = "RENDERED/edition"
  }
}
""".replace("REDIS", REDIS).replace("RENDERED", RENDERED_DIRECTORY)


class Backend(socketserver.BaseRequestHandler):
    """Answers a Redis PING, and any HTTP request with the name of the datacenter."""

    def handle(self):
        name = self.server.datacenter.encode()
        page = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(name), name)
        try:
            while request := self.request.recv(4096):
                self.request.sendall(page if request.startswith(b"GET") else b"+PONG\r\n")
        except OSError:
            pass


def start_backends(agent):
    for port in (HTTP_PORT, REDIS_PORT):
        with agent.host.entered():
            server = socketserver.ThreadingTCPServer(("127.0.0.1", port), Backend)
        server.daemon_threads, server.datacenter = True, agent.datacenter.name
        in_background(server.serve_forever, None)


def create_tokens_and_intentions(datacenter):
    for role, rules in RULES.items():
        datacenter.first.api("PUT", "acl/policy", {"Name": role, "Rules": rules})
        datacenter.first.api("PUT", "acl/token", {"SecretID": datacenter.tokens[role], "Policies": [{"Name": role}]})
    datacenter.first.api("PUT", "config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
    datacenter.first.cli("intention", "create", "web", "db")


class Fleet:
    """A hub of three servers, and one site for each pair (servers, clients) in `shapes`."""

    def __init__(self, binary, shapes, directory):
        self.binary, self.directory, self.edition = binary, directory, 0
        self.hub = Datacenter("hub", HUB_LAN, 3, 0, directory)
        self.sites = [Datacenter(f"shop{n}", HUB_LAN + n, *shape, directory) for n, shape in enumerate(shapes, 1)]
        self.datacenters = [self.hub, *self.sites]
        self.agents = [agent for datacenter in self.datacenters for agent in datacenter.agents]
        self.source = directory / "fleet"
        self.plugin_key = self.site_invitation = None

    def found(self, agent):
        """Secures and starts the first server of a datacenter. A site's server joins with `site_invitation`."""
        raise NotImplementedError

    def join(self, agent, invitation):
        """Secures and starts any other agent."""
        raise NotImplementedError

    def build(self):
        self.precompile_plugin()
        self.build_datacenter(self.hub)
        self.site_invitation = self.hub.first.cli("invite", "-site", f"-uses={len(self.sites)}", "-label=kind=shop")
        self.hub.first.cli("site", "policy", "write", "-service=db", "db")
        in_parallel(self.build_datacenter, self.sites)
        self.wait_until_healthy()
        self.roll_out()
        say(f"the hub and {len(self.sites)} sites run {len(self.agents)} agents")

    def precompile_plugin(self):
        """Sites run only precompiled code, as with the `edge` binary."""
        (self.source / "files").mkdir(parents=True)
        plugin, key = shutil.copy(PLUGIN, self.source / "files/redis.wasm"), self.directory / "plugin.key"
        target = f"-target={platform.machine()}"
        self.plugin_key = run(self.binary, "plugin", "keygen", "-out", key)
        run(self.binary, "plugin", "sign", plugin, "-key", key, "-release", target)
        run(self.binary, "plugin", "compile", plugin, target, "-out", self.directory / "redis.cwasm")

    def build_datacenter(self, datacenter):
        for agent in datacenter.agents:
            agent.binary = self.binary
            start_backends(agent)
            self.configure(agent)
        self.found(datacenter.first)
        datacenter.first.wait_until_ready()
        create_tokens_and_intentions(datacenter)
        self.add_services(datacenter.first)
        datacenter.first.cli("reload")
        for agent in datacenter.agents[1:]:
            self.add_services(agent)
            self.join(agent, datacenter.first.cli("invite", *(["-server"] if agent.is_server else [])))
            agent.wait_until_ready()

    def configure(self, agent):
        datacenter = agent.datacenter
        settings = {
            "connect": {"enabled": True, "sidecars": True},
            "retry_join": [server.host.address for server in datacenter.servers if server is not agent],
        }
        if datacenter is not self.hub:
            settings |= {"profile": "edge", "plugin_compile": False, "plugin_trust": [self.plugin_key]}
            settings["fleet"] = {"template_directories": [RENDERED_DIRECTORY], "plugin_allow": {"network": [REDIS]}}
        agent.configure("node", **settings)

    def agent_tokens(self, datacenter):
        return {"dns": datacenter.tokens["app"]}

    def add_services(self, agent):
        is_hub, token = agent.datacenter is self.hub, agent.datacenter.tokens["services"]
        upstreams = [{"destination_name": "db", "local_bind_port": LOCAL_UPSTREAM_PORT}]
        if not is_hub:
            upstreams.append({"destination_name": "db", "datacenter": "hub", "local_bind_port": HUB_UPSTREAM_PORT})
        http_check = {"http": f"http://127.0.0.1:{HTTP_PORT}/", "interval": "10s"}
        web = {"name": "web", "connect": {"sidecar_service": {"proxy": {"upstreams": upstreams}}}}
        db = {
            "name": "db",
            "connect": {"sidecar_service": {}},
            "checks": [http_check, {"plugin": "own", **PLUGIN_CHECK}],
        }
        path = PLUGIN if is_hub else self.directory / "redis.cwasm"
        agent.configure(
            "services",
            acl={"tokens": self.agent_tokens(agent.datacenter)},
            plugin={"own": {"path": str(path), "allow": {"network": [REDIS]}}},
            services=[{**service, "port": HTTP_PORT, "token": token} for service in (web, db)],
        )

    def wait_until_healthy(self):
        for datacenter in self.datacenters:
            wait_for(f"{datacenter.name} to be healthy", datacenter.expect_healthy)
        wait_for("all sites to be online", self.expect_online)

    def expect_online(self):
        for server in self.hub.servers:
            online = {site["Name"] for site in server.get("sites?status=online")}
            missing = [site.name for site in self.sites if site.name not in online]
            expect(not missing, f"{server.name} does not list {missing} as online")
        for site in self.sites:
            self.hub.first.get(f"catalog/nodes?dc={site.name}")

    def apply(self, server, *flags):
        """Stores a new edition of the desired state, and starts its rollout."""
        self.edition += 1
        (self.source / "fleet.hcl").write_text(DESIRED_STATE.replace("EDITION", str(self.edition)))
        server.cli("fleet", "apply", f"-message=edition {self.edition}", *flags, self.source)

    def roll_out(self, *flags):
        """Returns once every node runs a new edition."""
        self.apply(self.hub.first, *flags)
        # A site that has changed often may delay its report by 5 minutes.
        wait_for(f"edition {self.edition} on every node", self.expect_converged, 600)

    def expect_converged(self):
        """Compares the hub's view, and each node's key, service, plugin check and file, with the newest edition."""
        stable = self.hub.first.get("fleet/revisions")[0]["ID"]
        for site in self.hub.first.get("sites"):
            report = site.get("Report") or {}
            state = site["Status"], site["Health"], report.get("AppliedRevision"), report.get("Converged")
            expect(state == ("online", "passing", stable, True), f"{site['Name']} is {state}: {report.get('Problems')}")
        edition = str(self.edition)
        for site in self.sites:
            caches = {each["Node"]["Node"]: each for each in site.first.get("health/service/cache?passing")}
            for agent in site.agents:
                expect(str(agent.get("kv/config/edition?raw")) == edition, f"{agent.name} has another key")
                expect((agent.rendered / "edition").read_text() == edition, f"{agent.name} has another file")
                expect(agent.name in caches, f"the hub's service is not passing on {agent.name}")
                expect(caches[agent.name]["Service"]["Tags"] == [f"edition-{edition}"], f"{agent.name} has other tags")
                expect("service:cache" in agent.get("agent/checks"), f"{agent.name} lacks the hub's plugin check")
