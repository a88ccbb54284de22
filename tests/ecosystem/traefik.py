"""Traefik's `consulCatalog` and `consul` (KV) providers."""

from lab import AGENT, Cluster, backend, http, passed, start, until, write


def responses(host: str) -> set[str | None]:
    """The backends that a few requests reach. None stands for a missing route."""
    return {http("GET", "http://127.0.0.1:8080/", headers={"Host": host}) for _ in range(6)}


def catalog_provider(cluster: Cluster) -> None:
    tags = ["traefik.enable=true", "traefik.http.routers.web.rule=Host(`web.test`)"]
    for name in ("a", "b"):
        service = {"ID": name, "Name": "web", "Address": "127.0.0.1", "Port": backend(name), "Tags": tags}
        cluster.api("PUT", "agent/service/register", service | {"Check": {"TTL": "1h", "Status": "passing"}})
    until("both instances", lambda: responses("web.test") == {"a", "b"})
    cluster.api("PUT", "agent/check/fail/service:a")
    until("only the healthy instance", lambda: responses("web.test") == {"b"})
    for name in ("a", "b"):
        cluster.api("PUT", f"agent/service/deregister/{name}")
    until("the route to disappear", lambda: responses("web.test") == {None})
    passed("the catalog provider follows registration, health and deregistration")


def kv_provider(cluster: Cluster) -> None:
    cluster.api("PUT", "kv/traefik/http/routers/kv/rule", "Host(`kv.test`)")
    cluster.api("PUT", "kv/traefik/http/routers/kv/service", "kv")
    for name in ("c", "d"):
        url = f"http://127.0.0.1:{backend(name)}"
        cluster.api("PUT", "kv/traefik/http/services/kv/loadbalancer/servers/0/url", url)
        until(f"the backend {name}", lambda name=name: responses("kv.test") == {name})
    cluster.api("DELETE", "kv/traefik/http/routers/kv?recurse")
    until("the route to disappear", lambda: responses("kv.test") == {None})
    passed("the KV provider follows writes and deletions")


def main() -> None:
    cluster = Cluster()
    token = cluster.token("traefik", key_prefix="traefik:read", service_prefix="read", node_prefix="read")
    # With this refresh interval, only the watch can deliver a change in time.
    catalog = {"exposedByDefault": False, "watch": True, "refreshInterval": "1h"}
    config = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"web": {"address": "127.0.0.1:8080"}},
        "providers": {
            "consulCatalog": catalog | {"endpoint": {"address": AGENT, "token": token}},
            "consul": {"endpoints": [AGENT], "token": token},
        },
    }
    start("traefik", "traefik", "--configFile=" + write("traefik.yml", config))
    catalog_provider(cluster)
    kv_provider(cluster)


main()
