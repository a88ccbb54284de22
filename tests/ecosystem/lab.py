"""A lictor cluster with default deny, and helpers for the scenarios. `run` provides the namespace and the directory."""

import json
import os
import signal
import subprocess
import threading
import time
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
Process = subprocess.Popen[bytes]

LICTOR = os.environ["LICTOR"]
# The client agent, which all programs use.
AGENT = "127.0.0.1:8500"
SERVERS = ["127.0.1.1", "127.0.1.2", "127.0.1.3"]
TIMEOUT_S = 180


def passed(step: str) -> None:
    print(f"  ok: {step}", flush=True)


def until(what: str, probe: Callable[[], T | None]) -> T:
    """Polls until `probe` returns a true value. A refused request or a failed command counts as not yet."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        last: object
        try:
            last = found = probe()
            if found:
                return found
        except (OSError, CommandError) as error:
            last = error
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}; the last result was: {last}")
        time.sleep(0.5)


def write(name: str, content: str | dict[str, Any]) -> str:
    """Writes text or JSON, and returns the absolute path."""
    path = Path(name).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return str(path)


def environment(variables: dict[str, str]) -> dict[str, str]:
    return {**os.environ, "HOME": os.getcwd(), **variables}


def start(name: str, *command: str, **variables: str) -> Process:
    """Starts a process that logs to NAME.log. It ends with the namespace."""
    with open(f"{name}.log", "ab") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment(variables))


class CommandError(Exception):
    pass


def run(*command: str, **variables: str) -> str:
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environment(variables), check=False
    )
    if done.returncode != 0:
        raise CommandError(f"{' '.join(command)}: {done.stdout}{done.stderr}")
    return done.stdout


def http(method: str, url: str, body: object = None, headers: dict[str, str] | None = None) -> Any:
    """The decoded response, or None for 404. Other errors raise OSError."""
    data = None if body is None else (body if isinstance(body, str) else json.dumps(body)).encode()
    try:
        with urllib.request.urlopen(urllib.request.Request(url, data, headers or {}, method=method), timeout=60) as got:
            text = got.read().decode()
            return json.loads(text) if text and "json" in got.headers.get_content_type() else text
    except urllib.error.HTTPError as error:
        if error.code == 404:
            return None
        raise OSError(f"{method} {url}: {error.code} {error.read().decode()}") from None


def backend(text: str) -> int:
    """Starts an HTTP server that responds with `text`, and returns its port."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


class Cluster:
    """Three servers and a client agent. Only the scenario itself has the management token."""

    def __init__(self, *, mesh: bool = False) -> None:
        self.root = str(uuid.uuid4())
        server = {"server": True, "bootstrap_expect": len(SERVERS), "connect": {"enabled": mesh}}
        tokens = {"initial_management": self.root, "agent": self.root}
        self.servers = {
            address: self._agent(f"server-{number}", address, tokens, server) for number, address in enumerate(SERVERS)
        }
        secret = str(uuid.uuid4())
        self._agent("client", "127.0.0.1", {"agent": secret}, {})
        until("the management token", lambda: self.api("GET", "acl/token/self"))
        identity = {"NodeName": "client", "Datacenter": "dc1"}
        self.api("PUT", "acl/token", {"SecretID": secret, "NodeIdentities": [identity]})
        until("the client agent's node", lambda: self.api("GET", "catalog/node/client"))
        until("three voters", lambda: sum(one["Voter"] for one in self._raft()) == len(SERVERS))
        assert http("GET", f"http://{AGENT}/v1/catalog/nodes") == [], "the anonymous token must see nothing"

    def _agent(self, name: str, address: str, tokens: dict[str, str], role: dict[str, Any]) -> Process:
        config = {
            "node_name": name,
            "data_dir": name,
            "bind_addr": address,
            "client_addr": address,
            "retry_join": SERVERS,
            "retry_interval": "1s",
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        }
        return start(name, LICTOR, "agent", "-config-file", write(f"{name}.json", config | role))

    def _raft(self) -> list[dict[str, Any]]:
        return self.api("GET", "operator/raft/configuration")["Servers"]

    def api(self, method: str, path: str, body: object = None) -> Any:
        return http(method, f"http://{AGENT}/v1/{path}", body, {"X-Consul-Token": self.root})

    def token(self, name: str, **rules: str) -> str:
        """Creates a token. Each rule is RESOURCE="NAME:POLICY", or RESOURCE="POLICY" for an empty name."""
        parts = ((resource, *rule.rpartition(":")) for resource, rule in rules.items())
        text = "\n".join(f'{resource} "{prefix}" {{ policy = "{policy}" }}' for resource, prefix, _, policy in parts)
        self.api("PUT", "acl/policy", {"Name": name, "Rules": text})
        return self.api("PUT", "acl/token", {"Policies": [{"Name": name}]})["SecretID"]

    def healthy(self, service: str, tag: str = "") -> list[dict[str, Any]]:
        """The instances of a service whose checks pass."""
        found = self.api("GET", f"health/service/{service}?passing" + (f"&tag={tag}" if tag else ""))
        return [instance["Service"] for instance in found]

    def kill_leader(self) -> None:
        """Kills the Raft leader, and waits for the next one."""
        leader = until("a leader", lambda: self.api("GET", "status/leader"))
        self.servers[leader.split(":")[0]].kill()
        until("another leader", lambda: self.api("GET", "status/leader") not in ("", leader))

    def restart(self) -> None:
        """Kills all servers, starts them from their data directories, and waits until they serve requests."""
        for process in self.servers.values():
            process.kill()
            process.wait()
        for number, address in enumerate(SERVERS):
            self.servers[address] = start(f"server-{number}", LICTOR, "agent", "-config-file", f"server-{number}.json")
        until("a leader", lambda: self.api("GET", "catalog/nodes?consistent"))

    def pause_leader(self, seconds: float) -> None:
        """Stops the Raft leader's process for a time, and waits until it votes again."""
        leader = until("a leader", lambda: self.api("GET", "status/leader"))
        process = self.servers[leader.split(":")[0]]
        process.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        process.send_signal(signal.SIGCONT)
        until("three voters", lambda: sum(one["Voter"] for one in self._raft()) == len(SERVERS))
