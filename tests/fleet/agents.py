"""Agents, the datacenters that they form, and the requests and commands that reach them."""

import concurrent.futures
import contextlib
import http.client
import json
import os
import pathlib
import signal
import subprocess
import time
import uuid

from network import Failure, Host, Lan, run

API_PORT = 8500
REQUEST_SECONDS_MAX = 20
WAIT_SECONDS_MAX = 300

# Each agent sees its own directory at this path, because a revision gives all nodes the same template destination.
RENDERED_DIRECTORY = "/run/rendered"


class Unexpected(Exception):
    """A response is an error, or does not have the expected content."""


REQUEST_ERRORS = (OSError, http.client.HTTPException, Unexpected)


def expect(condition, problem):
    if not condition:
        raise Unexpected(problem)


def wait_for(what, attempt, seconds=WAIT_SECONDS_MAX):
    """Returns the result of the first attempt that raises no request error."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except REQUEST_ERRORS as error:
            if time.monotonic() > deadline:
                raise Failure(f"waited {seconds} s for {what}: {error}") from error
        time.sleep(0.5)


def in_parallel(work, items):
    pool = concurrent.futures.ThreadPoolExecutor(8)
    return list(pool.map(work, items))


class Agent:
    """An agent on its own host."""

    def __init__(self, datacenter, number, is_server, directory):
        self.datacenter, self.is_server = datacenter, is_server
        self.name = f"{datacenter.name}-{'s' if is_server else 'c'}{number}"
        self.host = Host(datacenter.lan, number)
        self.home, self.log = directory / self.name, directory / "logs" / f"{self.name}.log"
        self.config, self.data, self.rendered = self.home / "config", self.home / "data", self.home / "rendered"
        for path in (self.config, self.rendered, pathlib.Path(RENDERED_DIRECTORY)):
            path.mkdir(parents=True, exist_ok=True)
        self.binary = self.process = None

    def configure(self, name, **settings):
        (self.config / f"{name}.json").write_text(json.dumps(settings))

    def initialize(self, *flags):
        """Sets the agent up with `lictor init`, and starts it."""
        places = f"-config-dir={self.config}", f"-data-dir={self.data}", f"-bind={self.host.address}"
        self.cli("init", f"-node={self.name}", *places, *flags)
        self.start()

    def start(self, *flags):
        script = f'mount --bind "$0" {RENDERED_DIRECTORY} && exec "$@"'
        agent = [self.binary, "agent", f"-config-dir={self.config}", *flags]
        with self.host.entered(), open(self.log, "a") as log:
            words = ["unshare", "--mount", "sh", "-c", script, self.rendered, *agent]
            self.process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def stop(self, number=signal.SIGTERM):
        self.require_running()
        process, self.process = self.process, None
        process.send_signal(number)
        status = process.wait(WAIT_SECONDS_MAX)
        # As in Consul, an agent that stops without leaving the cluster exits with 1.
        if number == signal.SIGTERM and status not in (0, 1):
            raise Failure(f"{self.name} exited with {status} after SIGTERM:\n{self.log_tail()}")

    def require_running(self):
        process = self.process
        if process and process.poll() is not None and process is self.process:
            raise Failure(f"{self.name} exited by itself with {process.returncode}:\n{self.log_tail()}")

    def log_tail(self):
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-15:])

    def request(self, method, path, body=None, token=None, port=API_PORT, seconds=REQUEST_SECONDS_MAX):
        """Returns the status and the body."""
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=seconds)
        with contextlib.closing(connection):
            with self.host.entered():
                connection.connect()
            connection.request(method, path, body, {"X-Consul-Token": token} if token else {})
            response = connection.getresponse()
            return response.status, response.read()

    def api(self, method, path, body=None, token=None):
        """Returns the JSON of a successful response. Uses the management token by default."""
        body = json.dumps(body) if isinstance(body, dict) else body
        status, answer = self.request(method, f"/v1/{path}", body, token or self.datacenter.tokens["management"])
        expect(status == 200, f"{method} /v1/{path} at {self.name}: {status} {answer[:300].decode(errors='replace')}")
        return json.loads(answer or "null")

    def get(self, path):
        return self.api("GET", path)

    def cli(self, *words):
        with self.host.entered():
            return run(
                self.binary, *words, env={**os.environ, "CONSUL_HTTP_TOKEN": self.datacenter.tokens["management"]}
            )

    def wait_until_ready(self):
        def attempt():
            self.require_running()
            self.get("acl/token/self?consistent")
            self.get("catalog/nodes?consistent")

        wait_for(f"{self.name} to reach a leader", attempt)


class Datacenter:
    """The hub or a site."""

    def __init__(self, name, lan_number, servers, clients, directory):
        self.name, self.lan = name, Lan(lan_number)
        self.tokens = {role: str(uuid.uuid4()) for role in ("management", "app", "agent", "services")}
        self.agents = [Agent(self, number + 1, number < servers, directory) for number in range(servers + clients)]
        self.servers, self.first = self.agents[:servers], self.agents[0]

    def leader(self):
        running = [server for server in self.servers if server.process]
        expect(running, f"{self.name} has no running server")
        address = running[0].get("status/leader")
        leaders = [server for server in running if address.startswith(f"{server.host.address}:")]
        expect(leaders, f"{self.name} has no leader")
        return leaders[0]

    def expect_voters(self):
        servers = self.first.get("operator/autopilot/health")["Servers"]
        voters = [server["Name"] for server in servers if server["Voter"] and server["Healthy"]]
        expect(len(voters) == len(self.servers), f"the healthy voters of {self.name} are {voters}")

    def expect_healthy(self):
        """All servers vote, and each node has all of its checks in the catalog, and passing."""
        for agent in self.agents:
            agent.require_running()
        self.expect_voters()
        checks = {(check["Node"], check["CheckID"]): check for check in self.first.get("health/state/any")}
        for agent in self.agents:
            for name in ("serfHealth", *agent.get("agent/checks")):
                check = checks.get((agent.name, name), {"Status": "not in the catalog", "Output": ""})
                expect(check["Status"] == "passing", f"{name} on {agent.name} is {check['Status']}: {check['Output']}")
