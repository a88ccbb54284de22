"""A discoverer: requests a JSON list of devices from a gateway, and returns a service for each device."""

# componentize-py generates wit_world during the build, so a type checker cannot see it.
# mypy: disable-error-code="import-not-found,misc"

import json
import traceback

from componentize_py_types import Err
from wit_world import exports
from wit_world.exports.about import Description, Wants
from wit_world.exports.discoverer import Service
from wit_world.imports import http

SCHEMA = {
    "type": "object",
    "required": ["url"],
    "additionalProperties": False,
    "properties": {"url": {"type": "string"}},
}


class About(exports.About):
    def describe(self) -> Description:
        return Description(
            name="{{name}}",
            version="0.1.0",
            summary="Reads the list of devices from a gateway.",
            config_schema=json.dumps(SCHEMA),
            wants=Wants(network=[], urls=["the URL of the list"], directories=[], environment=[]),
        )


class Discoverer(exports.Discoverer):
    def discover(self, config: str) -> list[Service]:
        # Raise Err if the search itself fails. The agent then keeps the services of earlier runs.
        try:
            return request_services(json.loads(config)["url"])
        except Err:
            raise
        except Exception as error:
            raise Err(traceback.format_exc()) from error


def request_services(url: str) -> list[Service]:
    response = http.send("GET", url, headers=[], body=b"", timeout_ms=5000)
    if response.status != 200:
        raise Err(f"the gateway answered with status {response.status}")
    # The ID must be the same in every run.
    return [
        Service(id=device["id"], name="{{name}}", address=device["address"], port=device["port"], tags=[], meta=[])
        for device in json.loads(response.body)
    ]
