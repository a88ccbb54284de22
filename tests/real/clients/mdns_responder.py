"""Publishes DNS-SD services with python-zeroconf on the interface that has the address in the first argument.

Each input line is a JSON array of an instance name, a service type and a port. It publishes that instance, or withdraws it
if it is published.
"""

import json
import sys

from zeroconf import ServiceInfo, Zeroconf


def main(address: str) -> None:
    zeroconf = Zeroconf(interfaces=[address])
    published: dict[str, ServiceInfo] = {}
    for line in sys.stdin:
        instance, service_type, port = json.loads(line)
        name = f"{instance}.{service_type}.local."
        if name in published:
            zeroconf.unregister_service(published.pop(name))
        else:
            published[name] = ServiceInfo(
                f"{service_type}.local.",
                name,
                port=port,
                server=f"host-{address.replace('.', '-')}.local.",
                parsed_addresses=[address],
                properties={"Note": "2nd floor", "uptime": "17"},
            )
            zeroconf.register_service(published[name])
        print("done", flush=True)
    zeroconf.close()


if __name__ == "__main__":
    main(sys.argv[1])
