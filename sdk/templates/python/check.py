"""A health check: requests a URL, and passes if the status is 200."""

# componentize-py generates wit_world during the build, so a type checker cannot see it.
# mypy: disable-error-code="import-not-found,misc"

import json
import traceback

from componentize_py_types import Err
from wit_world import exports
from wit_world.exports.about import Description, Wants
from wit_world.exports.check import Kind, Metric, Outcome, Status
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
            summary="Requests a URL, and passes if the status is 200.",
            config_schema=json.dumps(SCHEMA),
            wants=Wants(network=[], urls=["the URL to check"], directories=[], environment=[]),
        )


class Check(exports.Check):
    def run(self, config: str) -> Outcome:
        try:
            return check(json.loads(config))
        except Err as error:  # An operation failed or was denied.
            return Outcome(Status.CRITICAL, str(error.value), [])
        except Exception:  # noqa: BLE001 (the traceback becomes the check's output)
            return Outcome(Status.CRITICAL, traceback.format_exc(), [])


def check(config: dict[str, str]) -> Outcome:
    url = config["url"]
    response = http.send("GET", url, headers=[], body=b"", timeout_ms=5000)
    status = Status.PASSING if response.status == 200 else Status.CRITICAL
    size = Metric("response_bytes", Kind.GAUGE, float(len(response.body)), [])
    return Outcome(status, f"{url} answered with status {response.status}", [size])
