"""Real sites on loopback for a hub, and fleet directories to apply to them."""
import contextlib
import pathlib
import socket
import tempfile
from collections.abc import Iterator

from agent_site import Site
from browser import until


class Sites(contextlib.ExitStack):
    """Starts sites for a hub, and stops them when the `with` block ends."""

    def __init__(self, hub: Site) -> None:
        super().__init__()
        self.hub = hub

    def invite(self, *flags: str) -> str:
        return self.hub.run("invite", "-site", "-uses=100", *flags)

    def start(self, name: str, invitation: str = "", config: dict | None = None) -> Site:
        """Without an invitation, the site does not connect yet."""
        folder = pathlib.Path(tempfile.mkdtemp(prefix=f"{name}.", dir=self.hub.folder))
        joins = [f"-retry-join-wan={invitation}"] if invitation else []
        site = Site(self.hub.lictor, folder, config, [f"-datacenter={name}", "-hcl=fleet { allow_diagnostics = true }", *joins])
        self.callback(site.kill)
        return site

    def wait_for(self, count: int, revision: int = 0) -> None:
        """Waits until this many sites are online and have reported that all their nodes run a revision."""
        def has_reported(site: dict) -> bool:
            report = site["Report"]
            return bool(report and report["AppliedRevision"] == revision and report["Converged"])

        until(lambda: sum(map(has_reported, self.hub.api("GET", "/v1/sites?status=online"))) == count, 90)

    def apply(self, assignments: str, *flags: str) -> int:
        """Applies a fleet directory with one file, and returns the new revision."""
        directory = self.hub.folder / "fleet"
        directory.mkdir(exist_ok=True)
        (directory / "fleet.hcl").write_text(assignments)
        self.hub.run("fleet", "apply", "-detach", *flags, str(directory))
        return self.hub.api("GET", "/v1/fleet/rollout")["Rollout"]["To"]


@contextlib.contextmanager
def closed_port() -> Iterator[int]:
    """A port that refuses connections. It stays bound, so no other process can take it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


def service(name: str, port: int, version: str = "v1") -> str:
    """An assignment that gives all sites a service with a TCP check."""
    return f"""
assignment "{name}" {{
  service {{
    name = "{name}"
    tags = ["{version}"]
    port = {port}
    check {{
      tcp      = "127.0.0.1:{port}"
      interval = "2s"
    }}
  }}
}}
"""
