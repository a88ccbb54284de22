"""Patroni elects a PostgreSQL primary with a session, registers its roles, and fails over."""

import os
import shutil
import signal
from pathlib import Path

from lab import AGENT, Cluster, Process, passed, run, start, until, write

NOBODY = 65534
PORTS = (5432, 5433)


def start_member(port: int, token: str) -> Process:
    name, api, database = f"pg{port}", f"127.0.0.1:{port + 3000}", f"127.0.0.1:{port}"
    config = {
        "scope": "db",
        "name": name,
        "consul": {"host": AGENT, "token": token, "register_service": True, "service_check_interval": "1s"},
        "restapi": {"listen": api, "connect_address": api},
        "watchdog": {"mode": "off"},
        "bootstrap": {"dcs": {"ttl": 30, "loop_wait": 2}, "initdb": ["no-sync", {"auth": "trust"}]},
        "postgresql": {
            "listen": database,
            "connect_address": database,
            "data_dir": str(Path(name).absolute()),
            "pgpass": str(Path(f"{name}.pgpass").absolute()),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
            "parameters": {"unix_socket_directories": ""},
        },
    }
    # PostgreSQL refuses to run as root. The capability lets Patroni read its installation in root's cache.
    user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    capability = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", "--securebits=+no_setuid_fixup"]
    return start(name, *user, *capability, "patroni", write(f"{name}.yml", config))


def sql(port: int, statement: str) -> str:
    return run("psql", "-h", "127.0.0.1", "-p", str(port), "-U", "postgres", "-Atc", statement).strip()


def main() -> None:
    cluster = Cluster()
    token = cluster.token("patroni", service="db:write", key_prefix="service/db:write", session_prefix="write")

    def tagged(tag: str) -> list[int]:
        return [service["Port"] for service in cluster.healthy("db", tag)]

    shutil.chown(".", NOBODY)
    members = {port: start_member(port, token) for port in PORTS}
    [primary] = until("a primary", lambda: tagged("primary"))
    [replica] = until("a replica", lambda: [port for port in tagged("replica") if port != primary])
    sql(primary, "create table t as select 42 as answer")
    until("replication", lambda: sql(replica, "select answer from t") == "42")
    passed("a primary and a replica are elected and registered")

    def primary_state() -> tuple[str, str]:
        session = cluster.api("GET", "kv/service/db/leader")[0]["Session"]
        return session, sql(primary, "select pg_is_in_recovery(), pg_postmaster_start_time()")

    before = primary_state()
    cluster.pause_leader(45)
    assert primary_state() == before
    passed("the primary keeps its session and its role through a paused Raft leader")

    members[primary].kill()
    os.kill(int(Path(f"pg{primary}/postmaster.pid").read_text().split()[0]), signal.SIGQUIT)
    until("the promotion", lambda: tagged("primary") == [replica])
    assert sql(replica, "update t set answer = answer + 1 returning answer").startswith("43")
    passed("the replica is promoted when the killed primary's session expires")


main()
