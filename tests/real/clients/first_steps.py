"""What introductory tutorials do from a program: register, discover, follow a gRPC service, and watch a key.

Usage: first_steps.py ADDRESS. Prints one line for each observation, so that two agents can be compared.
"""

import http.server
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import consul
import grpc
import requests

API = f"http://{sys.argv[1]}:8500/v1"
CLIENT = consul.Consul(host=sys.argv[1])
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"


def until(condition):
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (requests.ConnectionError, consul.ConsulException):
            pass
        time.sleep(0.05)
    raise TimeoutError


def get(path, **parameters):
    response = requests.get(f"{API}/{path}", params=parameters, timeout=40)
    response.raise_for_status()
    return response


def register_and_discover():
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    check = consul.Check.http(f"http://127.0.0.1:{server.server_port}/", "1s")
    instance = "files-host:81"
    print(CLIENT.agent.service.register("files", instance, "127.0.0.1", 81, tags=["disk"], check=check))
    print(list(CLIENT.agent.services()))
    until(lambda: CLIENT.health.service("files", passing=True)[1])
    datacenter = get("catalog/service/files").json()[0]["Datacenter"]
    # Programs send an empty token, and expect the service's check at the second position.
    [entry] = get("health/service/files", dc=datacenter, token="").json()
    print(entry["Service"]["Address"], [(check["CheckID"], check["Status"]) for check in entry["Checks"]])
    server.shutdown()
    server.server_close()
    print(until(lambda: CLIENT.health.state("critical")[1])[0]["CheckID"])
    print(CLIENT.agent.service.deregister(instance), CLIENT.agent.services(), CLIENT.agent.checks())


def follow_instances(count):
    """Sends blocking queries, as a gRPC resolver does, until that many instances are healthy."""
    index = 0
    for _ in range(20):
        response = get("health/service/greeter", passing=1, near="_agent", index=index, wait="2000ms")
        index = response.headers["X-Consul-Index"]
        if len(response.json()) == count:
            return sorted(entry["Service"]["ID"] for entry in response.json())
    raise TimeoutError


def start_grpc_instance(name, health):
    handler = grpc.unary_unary_rpc_method_handler(lambda _request, _context: health[name])
    service = grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": handler})
    server = grpc.server(ThreadPoolExecutor(1), [service])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    check = {"GRPC": f"127.0.0.1:{port}", "Interval": "1s", "Timeout": "5s", "DeregisterCriticalServiceAfter": "2m"}
    body = {"ID": name, "Name": "greeter", "Address": "127.0.0.1", "Port": port, "Check": check}
    print(requests.put(f"{API}/agent/service/register", json=body, timeout=10).status_code)
    return server


def follow_a_grpc_service():
    health = {"a": SERVING, "b": SERVING}
    servers = [start_grpc_instance(name, health) for name in health]
    print(sorted(get("agent/services", filter="Service==`greeter`").json()), follow_instances(2))
    health["a"] = NOT_SERVING
    print(follow_instances(1))
    print(CLIENT.agent.service.deregister("b"), follow_instances(0))
    for server in servers:
        server.stop(None)


def watch_a_key():
    index, missing = CLIENT.kv.get("settings")
    with ThreadPoolExecutor(1) as pool:
        changed = pool.submit(until, lambda: CLIENT.kv.get("settings", index=index)[1])
        print(missing, CLIENT.kv.put("settings", "name: 店"), changed.result()["Value"])


until(lambda: CLIENT.health.node("story")[1])
register_and_discover()
follow_a_grpc_service()
watch_a_key()
