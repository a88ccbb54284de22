"""`lictor template` beside Vault Agent: both get the same templates and environment, against one Vault with TLS."""

import contextlib
import json
import socket
import ssl
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lab import LICTOR, CommandError, Process, passed, run, start, until, write

PROGRAMS = ("theirs", "ours")
PORT = 8200
VARIABLES = {
    "VAULT_ADDR": f"https://127.0.0.1:{PORT}",
    "VAULT_CACERT": str(Path("vault-ca.pem").absolute()),
    "VAULT_TOKEN": "root",
}
PASSWORD = '{{ with secret "secret/app" }}{{ .Data.data.password }}{{ end }}'


def vault(line: str) -> str:
    return run("vault", *line.split(), **VARIABLES).strip()


def agent_flag(name: str, **config: Any) -> str:
    """The flag that gives Vault Agent a token and a configuration."""
    method = {"type": "token_file", "config": {"token_file_path": write(f"{name}.token", "root")}}
    return "-config=" + write(f"{name}.json", {"auto_auth": {"method": [method]}, **config})


def commands(name: str, text: str) -> list[list[str]]:
    """The commands that render to NAME.theirs and NAME.ours, and add a line to NAME.*.runs at each change."""
    source = write(f"{name}.ctmpl", text)
    theirs, ours = ((f"{name}.{program}", f"echo >>{name}.{program}.runs") for program in PROGRAMS)
    template = {"source": source, "destination": theirs[0], "command": theirs[1]}
    return [
        ["vault", "agent", agent_flag(name, template=[template])],
        [LICTOR, "template", f"-template={source}:{ours[0]}:{ours[1]}"],
    ]


def start_both(name: str, text: str, **variables: str) -> list[Process]:
    pairs = zip(PROGRAMS, commands(name, text), strict=True)
    return [start(f"{name}.{program}", *command, **VARIABLES | variables) for program, command in pairs]


def stop(processes: list[Process]) -> None:
    for process in processes:
        process.kill()
        process.wait()


def rendered(name: str, program: str, other_than: str = "") -> str:
    path = Path(f"{name}.{program}")
    return until(f"new content in {path}", lambda: (text := path.read_text()) != other_than and text or None)


def runs(name: str, program: str) -> int:
    return len(Path(f"{name}.{program}.runs").read_text())


def expect_from_both(name: str, text: str, expected: str, **variables: str) -> None:
    processes = start_both(name, text, **variables)
    assert [rendered(name, program) for program in PROGRAMS] == [expected, expected]
    stop(processes)


def relay(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


def serve(handle: Callable[[socket.socket], None]) -> int:
    """Starts a TCP server with a thread for each connection, and returns its port."""
    listener = socket.create_server(("127.0.0.1", 0))

    def accept() -> None:
        while True:
            threading.Thread(target=handle, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener.getsockname()[1]


def read_header(client: socket.socket) -> bytes:
    header = b""
    while not header.endswith(b"\r\n\r\n") and (byte := client.recv(1)):
        header += byte
    return header


def connect_proxy(client: socket.socket) -> None:
    """An HTTP proxy that knows Vault as vault.invalid."""
    with client, socket.create_connection(("127.0.0.1", PORT)) as server:
        assert read_header(client).startswith(f"CONNECT vault.invalid:{PORT} ".encode())
        client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        threading.Thread(target=relay, args=(client, server), daemon=True).start()
        relay(server, client)


def reverse_proxy(client: socket.socket) -> None:
    """Serves Vault's API below /vault, for one request on each connection."""
    context = ssl.create_default_context(cafile=VARIABLES["VAULT_CACERT"])
    with client, context.wrap_socket(socket.create_connection(("127.0.0.1", PORT)), server_hostname="localhost") as to:
        method, _, rest = read_header(client).partition(b" /vault/")
        lines = (line.lower().partition(b": ") for line in rest.splitlines())
        length = next((int(value) for name, _, value in lines if name == b"content-length"), 0)
        body = client.recv(length, socket.MSG_WAITALL) if length else b""
        to.sendall(method + b" /" + rest.removesuffix(b"\r\n") + b"Connection: close\r\n\r\n" + body)
        relay(to, client)


def check_addresses() -> None:
    text = '{{ secrets "secret/" }} {{ with secret "secret//app" }}{{ .Data.data.password }}{{ end }}'
    expect_from_both("slash", text, "[app] one")
    expect_from_both("prefix", PASSWORD, "one", VAULT_ADDR=f"http://127.0.0.1:{serve(reverse_proxy)}/vault")
    passed("both accept a doubled slash, and a path in VAULT_ADDR")
    ca = Path(VARIABLES["VAULT_CACERT"]).read_text()
    expect_from_both("bytes", PASSWORD, "one", VAULT_CACERT="", VAULT_CACERT_BYTES=ca)
    proxy = {"HTTPS_PROXY": f"http://127.0.0.1:{serve(connect_proxy)}", "NO_PROXY": "", "no_proxy": ""}
    address = {"VAULT_ADDR": f"https://vault.invalid:{PORT}", "VAULT_TLS_SERVER_NAME": "localhost"}
    expect_from_both("proxy", PASSWORD, "one", **proxy, **address)
    expect_from_both("loopback", PASSWORD, "one", **proxy)
    passed("both use VAULT_CACERT_BYTES, and HTTPS_PROXY except for loopback addresses")


def check_wrapped_token() -> None:
    method = f'method "token_file" {{ config = {{ token_file_path = "{write("sink.token", "root")}" }} }}'
    sink = 'sink "file" { wrap_ttl = "5m" config = { path = "wrapped" } }'
    config = write("sink.hcl", f"auto_auth {{ {method} {sink} }}")
    run("vault", "agent", "-exit-after-auth", f"-config={config}", **VARIABLES)
    assert json.loads(Path("wrapped").read_text())["creation_path"] == "sys/wrapping/wrap"
    flags = ["-vault-agent-token-file=wrapped", "-vault-unwrap-token", "-vault-retry=false"]
    run(*commands("sink", PASSWORD)[1], "-once", *flags, **VARIABLES)
    assert rendered("sink", "ours") == "one"
    passed("lictor unwraps the token from a sink of Vault Agent")


def check_missing_mount() -> None:
    try:
        run(*commands("missing", '{{ secrets "secrte" }}')[1], "-once", "-vault-retry=false", **VARIABLES)
    except CommandError as error:
        assert "no handler for route" in str(error), error
    else:
        raise AssertionError("a mount that does not exist was listed")
    expect_from_both("empty", '{{ secrets "secret/none" }}', "[]")
    passed("both list an empty directory, and lictor reports a mount that does not exist")


def check_refresh() -> None:
    vault("auth enable approle")
    vault("write auth/approle/role/app secret_id_ttl=12s")
    role = vault("read -field=role_id auth/approle/role/app/role-id")
    vault("secrets enable -path=old kv")
    vault("write old/app rotation_period=3600")
    vault("secrets enable pki")
    vault("write pki/root/generate/internal common_name=root key_type=ec ttl=24h")
    vault("write pki/roles/web allow_any_name=true key_type=ec")
    templates = {
        "approle": '{{ with secret "auth/approle/role/app/secret-id" "" }}{{ .Data.secret_id }}{{ end }}',
        "pki": '{{ with secret "pki/issue/web" "common_name=web" "ttl=12s" }}{{ .Data.serial_number }}{{ end }}',
        "steady": '{{ with secret "old/app" }}{{ .RequestID }}{{ end }}',
    }
    processes = [process for name, text in templates.items() for process in start_both(name, text)]
    started = time.monotonic()
    first = {(name, program): rendered(name, program) for name in ("approle", "pki") for program in PROGRAMS}
    for (name, program), text in first.items():
        rendered(name, program, other_than=text)
    assert time.monotonic() - started < 60
    for program in PROGRAMS:
        login = f"write -field=token auth/approle/login role_id={role} secret_id="
        until("a login", lambda login=login, program=program: vault(login + rendered("approle", program)))
        assert runs("steady", program) == 1
    assert runs("pki", "ours") <= runs("pki", "theirs") + 1
    stop(processes)
    passed("both replace an AppRole secret ID and a certificate, and keep a secret with rotation_period but no ttl")


def check_quota() -> None:
    for number in range(30):
        vault(f"kv put secret/many/{number} word=x")
    text = '{{ range loop 30 }}{{ with secret (printf "secret/data/many/%d" .) }}{{ .Data.data.word }}{{ end }}{{ end }}'
    vault("write sys/quotas/rate-limit/all rate=10 interval=1s")
    seconds = {}
    for program, command in zip(PROGRAMS, commands("quota", text), strict=True):
        started, process = time.monotonic(), start(f"quota.{program}", *command, **VARIABLES)
        assert rendered("quota", program) == "x" * 30
        seconds[program] = round(time.monotonic() - started)
        stop([process])
    assert seconds["ours"] <= max(2 * seconds["theirs"], 20), seconds
    passed(f"under a quota, lictor renders 30 secrets in {seconds['ours']} s, and Vault Agent in {seconds['theirs']} s")


def main() -> None:
    start("vault", "vault", "server", "-dev-tls", "-dev-tls-cert-dir=.", "-dev-root-token-id=root")
    until("Vault", lambda: vault("kv put secret/app password=one"))
    check_addresses()
    check_wrapped_token()
    check_missing_mount()
    check_refresh()
    check_quota()


main()
