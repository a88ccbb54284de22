"""A discoverer: sends a UDP probe to each address, and returns the devices that reply."""

# componentize-py generates wit_world during the build, so a type checker cannot see it.
# mypy: disable-error-code="import-not-found,misc"

import json
import traceback

from componentize_py_types import Err
from wit_world import exports
from wit_world.exports.about import Description, Wants
from wit_world.exports.discoverer import Service
from wit_world.imports import udp

SCHEMA = {
    "type": "object",
    "required": ["addresses"],
    "additionalProperties": False,
    "properties": {"addresses": {"type": "array", "items": {"type": "string", "description": "host:port"}}},
}


class About(exports.About):
    def describe(self) -> Description:
        return Description(
            name="{{name}}",
            version="0.1.0",
            summary="Finds the devices that reply to a UDP probe.",
            config_schema=json.dumps(SCHEMA),
            wants=Wants(network=["the addresses to probe"], urls=[], directories=[], environment=[]),
        )


class Discoverer(exports.Discoverer):
    def discover(self, config: str) -> list[Service]:
        try:
            return [service for address in json.loads(config)["addresses"] if (service := probe(address))]
        except Err as error:
            # Raise an error if the search itself fails. The agent then keeps the services of earlier runs.
            raise Err(f"could not send a probe: {error.value}") from error
        except Exception as error:
            raise Err(traceback.format_exc()) from error


def probe(address: str) -> Service | None:
    with udp.connect(address) as socket:
        socket.send(b"hello")
        try:
            host, _, port = socket.receive(1000).sender.rpartition(":")
        except Err:  # A device that is off does not reply, and a closed port causes an error.
            return None
    # The ID must be the same in every run.
    return Service(id=address, name="{{name}}", address=host.strip("[]"), port=int(port), tags=[], meta=[])
