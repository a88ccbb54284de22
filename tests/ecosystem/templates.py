"""`lictor template` follows a rotating Vault secret and a KV key, also across a Vault failover."""

from pathlib import Path

from lab import LICTOR, Cluster, passed, run, start, until, write
from vault import Vault

TEMPLATE = '{{ key "app/user" }}:{{ with secret "secret/app" }}{{ .Data.data.password }}{{ end }}'


def expect(text: str) -> None:
    until(f"the command to see {text}", lambda: Path("reloaded").read_text() == text)


def compare_with_vault_agent(cluster: Cluster, variables: dict[str, str]) -> None:
    """Vault Agent embeds consul-template, which reads lictor's API here."""
    cluster.api("PUT", "agent/service/register", {"Name": "db", "Port": 5432, "Tags": ["main"]})
    until("the service", lambda: cluster.healthy("db"))
    services = '{{ range service "main.db" }} {{ .Node }}={{ .Address }}:{{ .Port }}{{ end }}'
    source = write("both.ctmpl", TEMPLATE + services + '{{ range tree "app" }} {{ .Key }}{{ end }}')
    login = {"type": "token_file", "config": {"token_file_path": write("token", variables["VAULT_TOKEN"])}}
    config = {"auto_auth": {"method": [login]}, "template": [{"source": source, "destination": "theirs"}]}
    run("vault", "agent", "-exit-after-auth", "-config=" + write("vault-agent.json", config), **variables)
    run(LICTOR, "template", "-once", f"-template={source}:ours", **variables)
    assert Path("ours").read_text() == Path("theirs").read_text() == "bob:password-2 client=127.0.0.1:5432 user"
    passed("Vault Agent's consul-template engine reads lictor, and renders the same bytes")


def main() -> None:
    cluster = Cluster()
    vault = Vault(cluster)
    cluster.api("PUT", "kv/app/user", "alice")
    vault.set_password("password-1")
    active, [standby] = vault.active(), vault.tagged("standby")
    vault.api(active, "PUT", "sys/policy/app", {"policy": 'path "secret/data/app" { capabilities = ["read"] }'})
    token = vault.api(active, "POST", "auth/token/create", {"policies": ["app"], "ttl": "1h"})["auth"]["client_token"]
    variables = {
        "CONSUL_HTTP_TOKEN": cluster.token("app", key_prefix="app:read", service="db:read", node_prefix="read"),
        "VAULT_ADDR": f"http://127.0.0.1:{standby}",
        "VAULT_TOKEN": token,
    }
    template = f"-template={write('app.ctmpl', TEMPLATE)}:app.conf:cp app.conf reloaded"
    flags = ["-log-level=debug", "-vault-default-lease-duration=2s", template]
    start("template", LICTOR, "template", *flags, **variables)
    expect("alice:password-1")
    vault.set_password("password-2")
    expect("alice:password-2")
    cluster.api("PUT", "kv/app/user", "bob")
    expect("bob:password-2")
    passed("the file follows the secret and the key, and the command runs")
    compare_with_vault_agent(cluster, variables)

    vault.kill_active()
    assert Path("app.conf").read_text() == "bob:password-2"
    vault.set_password("password-3")
    expect("bob:password-3")
    passed("the file is kept during a Vault failover, and follows the secret afterward")

    log = Path("template.log").read_text()
    assert "password-" not in log and token not in log
    passed("the debug log contains no secret")


main()
