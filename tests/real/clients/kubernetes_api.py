"""A Kubernetes API server with one pod. Arguments: listen address, pod address, certificate, key and CA file.

It prints its port. It accepts the bearer token `sesame` or a client certificate, and lists the pod on the second page.
The first page has only a pod with an invalid port annotation.
"""

import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer
from urllib.parse import parse_qs, urlsplit


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = parse_qs(url.query)
        assert isinstance(self.connection, ssl.SSLSocket)
        if self.headers["Authorization"] != "Bearer sesame" and not self.connection.getpeercert():
            self.respond(401, {"kind": "Status", "message": "unknown credentials"})
        elif url.path != "/api/v1/namespaces/infra/pods" or query.get("labelSelector") != ["app in (a, b)"]:
            self.respond(200, {"kind": "PodList", "items": []})
        elif query.get("continue") != ["page 2"]:
            metadata = {"name": "typo", "annotations": {"consul.hashicorp.com/auto-join-port": "sref"}}
            pod = {"metadata": metadata, "status": {"phase": "Running", "podIP": sys.argv[2]}}
            self.respond(200, {"kind": "PodList", "metadata": {"continue": "page 2"}, "items": [pod]})
        else:
            self.respond(200, {"kind": "PodList", "items": [{"status": {"phase": "Running", "podIP": sys.argv[2]}}]})

    def respond(self, status: int, document: dict[str, object]) -> None:
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(sys.argv[3], sys.argv[4])
    context.load_verify_locations(sys.argv[5])
    context.verify_mode = ssl.CERT_OPTIONAL
    server = TCPServer((sys.argv[1], 0), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    print(server.server_address[1], flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
