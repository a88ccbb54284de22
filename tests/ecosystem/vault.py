"""Vault with lictor as its storage, its leader lock and its service registry, through failures of both."""

from typing import Any

from lab import AGENT, Cluster, http, passed, start, until, write


class Vault:
    """Two initialized and unsealed Vault servers, with a KV engine at secret/."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.root = cluster, ""
        token = cluster.token(
            "vault", key_prefix="vault/:write", service="vault:write", agent_prefix="read", session_prefix="write"
        )
        ports = (8200, 8210)
        self.servers = {port: start(f"vault-{port}", "vault", "server", self._config(port, token)) for port in ports}
        for port in ports:
            until("Vault's API", lambda port=port: self.api(port, "GET", "sys/seal-status"))
        secrets = self.api(ports[0], "PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self.root = secrets["root_token"]
        for port in ports:
            self.api(port, "PUT", "sys/unseal", {"key": secrets["keys"][0]})
        until("a standby server", lambda: self.tagged("standby") and self.tagged("active"))
        self.api(self.active(), "POST", "sys/mounts/secret", {"type": "kv", "options": {"version": "2"}})

    @staticmethod
    def _config(port: int, token: str) -> str:
        consul = {"address": AGENT, "token": token}
        config = {
            "storage": {"consul": consul | {"path": "vault/"}},
            "service_registration": {"consul": consul},
            "listener": {"tcp": {"address": f"127.0.0.1:{port}", "tls_disable": True}},
            "api_addr": f"http://127.0.0.1:{port}",
            "disable_mlock": True,
        }
        return "-config=" + write(f"vault-{port}.json", config)

    def api(self, port: int, method: str, path: str, body: object = None) -> Any:
        return http(method, f"http://127.0.0.1:{port}/v1/{path}", body, {"X-Vault-Token": self.root})

    def tagged(self, tag: str) -> list[int]:
        """The ports of the healthy servers with a tag in lictor's catalog."""
        return [service["Port"] for service in self.cluster.healthy("vault", tag)]

    def active(self) -> int:
        return until("an active server", lambda: self.tagged("active"))[0]

    def set_password(self, password: str) -> None:
        until("a write", lambda: self.api(self.active(), "POST", "secret/data/app", {"data": {"password": password}}))

    def password(self) -> str:
        return until("a read", lambda: self.api(self.active(), "GET", "secret/data/app"))["data"]["data"]["password"]

    def kill_active(self) -> None:
        active, standby = self.active(), self.tagged("standby")
        self.servers[active].kill()
        until("the standby to take over", lambda: self.tagged("active") == standby)


def main() -> None:
    cluster = Cluster()
    vault = Vault(cluster)
    vault.set_password("one")
    assert cluster.api("GET", "kv/vault/core/lock")[0]["Session"]
    passed("Vault initializes, stores a secret, and registers an active and a standby server")

    first = vault.active()
    vault.api(first, "PUT", "sys/step-down")
    until("the roles to swap", lambda: vault.tagged("standby") == [first] and vault.tagged("active"))
    assert vault.password() == "one"
    passed("a step-down swaps the roles")

    cluster.kill_leader()
    vault.set_password("two")
    passed("Vault accepts writes after lictor's leader is killed")

    until("a standby server", lambda: len(vault.tagged("standby")) == 1 == len(vault.tagged("active")))
    vault.kill_active()
    assert vault.password() == "two"
    passed("the standby takes over with all data after the active server is killed")


if __name__ == "__main__":
    main()
