"""A lictor agent on loopback, for the browser to look at."""
import json
import os
import subprocess

from browser import free_ports, request, until

MASTER = "b5b5ee15-5c7b-4b0f-9f6a-3d7e4f6f1a01"
DENY = {"acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MASTER, "agent": MASTER}}}
PORTS = ["http", "dns", "server", "serf-lan", "serf-wan"]


class Site:
    """One agent, which is a server by itself; with a configuration it may know who may do what."""

    def __init__(self, lictor, folder, config=None, flags=()):
        self.lictor, self.folder, self.token = lictor, folder, MASTER if "acl" in (config or {}) else ""
        ports = free_ports(len(PORTS))
        self.http = ports[0]
        (folder / "config.json").write_text(json.dumps(config or {}))
        self.options = [f"-{name}-port={port}" for name, port in zip(PORTS, ports)] + list(flags)
        self.ui = f"http://127.0.0.1:{self.http}/ui/"
        self.start()

    def start(self):
        command = [self.lictor, "agent", "-dev", "-node=harbour", "-bind=127.0.0.1", f"-config-file={self.folder / 'config.json'}", *self.options]
        with open(self.folder / "agent.log", "a") as log:
            self.agent = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            until(self.is_up, 60)
        except BaseException:
            self.kill()
            raise

    def is_up(self):
        """Whether it leads, and its node is in the catalog."""
        try:
            return b"harbour" in json.dumps(self.api("GET", "/v1/catalog/nodes")).encode()
        except (OSError, AssertionError):
            return False

    def stop(self):
        self.agent.terminate()
        self.agent.wait()

    def kill(self):
        """Ends the agent without waiting for its shutdown, which takes seconds at a hub or a site."""
        self.agent.kill()
        self.agent.wait()

    def api(self, method, path, body=None):
        return request(method, f"http://127.0.0.1:{self.http}{path}", body, {"X-Consul-Token": self.token})

    def run(self, *arguments):
        """Runs a lictor command against this agent, and returns its output."""
        environment = {**os.environ, "CONSUL_HTTP_ADDR": f"127.0.0.1:{self.http}", "CONSUL_HTTP_TOKEN": self.token}
        done = subprocess.run([self.lictor, *arguments], env=environment, capture_output=True, text=True)
        assert done.returncode == 0, f"lictor {' '.join(arguments)}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def register(self, name, status="passing", output="", **more):
        self.api("PUT", "/v1/agent/service/register", {"Name": name, "Check": {"Name": "check", "TTL": "1h", "Status": "passing"}, **more})
        self.tell(name, status, output)

    def tell(self, name, status, output=""):
        self.api("PUT", f"/v1/agent/check/update/service:{name}", {"Status": status, "Output": output})
