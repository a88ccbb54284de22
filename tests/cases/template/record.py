#!/usr/bin/env python3
"""Records the results in recorded.jsonl again, from the consul-template that Vault Agent embeds.

Usage: tests/cases/template/record.py VAULT
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlencode, urlsplit

CASES = Path(__file__).with_name("recorded.jsonl")
ANSWERS = json.loads(Path(__file__).with_name("answers.json").read_text())
# For Vault's lookup of the token, and for Consul's /v1/agent/self.
OTHER_ANSWER = {"data": {"id": "token", "type": "service", "ttl": 0, "renewable": False}, "Config": {"NodeName": "n1"}}
HEADERS = {"X-Consul-Index": "1", "X-Consul-LastContact": "0", "X-Consul-KnownLeader": "true"}
LAST = "rendered all templates"
READS_DATA = re.compile(r"[ (](key[A-Z]?\w*|ls|tree|safe\w+|services?|connect|nodes?|datacenters|peerings|ca[RL]\w+)[ )]")


class Servers(BaseHTTPRequestHandler):
    """Responds as Consul did for answers.json, and as a Vault that accepts the agent's token."""

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        if "index" in query:
            threading.Event().wait()
        if "recurse" in query:
            query["recurse"] = "true"
        names = [name for name in ("passing", "recurse", "tag") if name in query]
        target = "?".join([url.path, urlencode({name: query[name] for name in names})]).rstrip("?")
        status, body = ANSWERS.get(target, (200, OTHER_ANSWER))
        text = json.dumps(body).encode()
        self.send_response(status)
        for name, value in HEADERS.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, format: str, *args: object) -> None:
        pass


def render(vault: str, texts: list[str], may_fail: bool, directory: Path) -> list[str | None]:
    """Returns the output of each template, or None if it fails."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Servers)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    (directory / "token").write_text("token")
    templates: list[dict[str, object]] = [
        {"contents": text, "destination": str(directory / str(place)), "error_fatal": False}
        for place, text in enumerate(texts)
    ]
    if may_fail:
        # The agent then never exits. Commands run after all templates that need no data.
        templates.append({"contents": "last", "destination": str(directory / "last"), "command": f"echo {LAST}"})
    config = {
        "vault": {"address": f"http://127.0.0.1:{server.server_port}"},
        "auto_auth": {"method": [{"type": "token_file", "config": {"token_file_path": str(directory / "token")}}]},
        "template_config": {"exit_on_retry_failure": True},
        "template": templates,
    }
    (directory / "agent.json").write_text(json.dumps(config))
    command = [vault, "agent", "-log-level=error", "-exit-after-auth", f"-config={directory / 'agent.json'}"]
    environment = {"CASE": "value", "EMPTY": "", "TZ": "UTC", "PATH": os.defpath, "HOME": str(directory)}
    environment["CONSUL_HTTP_ADDR"] = f"127.0.0.1:{server.server_port}"
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True, errors="replace") as agent:
        is_complete = any(LAST in line for line in agent.stdout or []) or agent.wait() == 0
        agent.kill()
    if not is_complete:
        sys.exit("record.py: Vault Agent has stopped early")
    files = (directory / str(place) for place in range(len(texts)))
    return [file.read_bytes().decode(errors="replace") if file.exists() else None for file in files]


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    cases = [json.loads(line) for line in CASES.read_bytes().splitlines()]
    # consul-template crashes if it renders a failed template again, which new data would cause.
    for reads_data in False, True:
        batch = [case for case in cases if bool(READS_DATA.search(case[0])) == reads_data]
        with tempfile.TemporaryDirectory() as directory:
            outputs = render(sys.argv[1], [case[0] for case in batch], not reads_data, Path(directory))
        for case, output in zip(batch, outputs, strict=True):
            case[1] = output
    CASES.write_text("".join(json.dumps(case, ensure_ascii=False) + "\n" for case in cases))


if __name__ == "__main__":
    main()
