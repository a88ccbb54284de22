"""Prometheus discovers targets with `consul_sd_configs`, and scrapes an agent's metrics."""

from lab import AGENT, Cluster, backend, http, passed, start, until, write


def query(expression: str) -> list[object]:
    return http("GET", f"http://127.0.0.1:9090/api/v1/query?query={expression}")["data"]["result"]


def discovered() -> set[str]:
    targets = http("GET", "http://127.0.0.1:9090/api/v1/targets?scrapePool=services")["data"]["activeTargets"]
    return {target["discoveredLabels"].get("__meta_consul_service_id") for target in targets} - {None}


def main() -> None:
    cluster = Cluster()
    token = cluster.token("prometheus", agent_prefix="read", service_prefix="read", node_prefix="read")
    discovery = {"server": AGENT, "token": token, "tags": ["metrics"], "refresh_interval": "1s"}
    agent = {
        "job_name": "lictor",
        "metrics_path": "/v1/agent/metrics",
        "params": {"format": ["prometheus"]},
        "authorization": {"credentials": token},
        "static_configs": [{"targets": [AGENT]}],
    }
    jobs = [agent, {"job_name": "services", "consul_sd_configs": [discovery]}]
    config = write("prometheus.yml", {"global": {"scrape_interval": "5s"}, "scrape_configs": jobs})
    start("prometheus", "prometheus", f"--config.file={config}", "--storage.tsdb.path=tsdb")

    for name, tags in (("tagged", ["metrics"]), ("untagged", [])):
        cluster.api("PUT", "agent/service/register", {"Name": name, "Port": backend("answer 42\n"), "Tags": tags})
    until("a sample of the service", lambda: query("answer"))
    assert discovered() == {"tagged"}
    cluster.api("PUT", "agent/service/deregister/tagged")
    until("the target to disappear", lambda: not discovered())
    passed("service discovery follows registration and deregistration, by tag")

    until("samples of the agent", lambda: query("scrape_samples_scraped{job='lictor'}>0"))
    passed("the agent's metrics are scraped with a token")


main()
