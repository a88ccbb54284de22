"""A gRPC service and a WebSocket service, and their clients.

mesh.py serve HOST         prints the gRPC port and the WebSocket port, and serves until standard input closes
mesh.py grpc HOST:PORT     makes unary, streaming and failing calls
mesh.py websocket HOST:PORT
"""

import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import Queue

import grpc
from websockets.sync.client import connect
from websockets.sync.server import ServerConnection, serve

TIMEOUT = 60
LARGE = bytes(range(256)) * 8192


def unary(request: bytes, context: grpc.ServicerContext) -> bytes:
    context.set_trailing_metadata([("length", str(len(request)))])
    if request == b"fail":
        context.abort(grpc.StatusCode.NOT_FOUND, "no such thing")
    return request[::-1]


def stream(requests: Iterator[bytes], _context: grpc.ServicerContext) -> Iterator[bytes]:
    for request in requests:
        yield request.upper()


def echo(connection: ServerConnection) -> None:
    for message in connection:
        connection.send(message)


def run_servers(host: str) -> None:
    methods = {
        "Unary": grpc.unary_unary_rpc_method_handler(unary),
        "Stream": grpc.stream_stream_rpc_method_handler(stream),
    }
    server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler("test.Echo", methods)])
    grpc_port = server.add_insecure_port(f"{host}:0")
    server.start()
    sockets = serve(echo, host, 0, max_size=None)
    threading.Thread(target=sockets.serve_forever, daemon=True).start()
    print(grpc_port, sockets.socket.getsockname()[1], flush=True)
    sys.stdin.read()
    server.stop(None)


def call_grpc(address: str) -> None:
    channel = grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
    call = channel.unary_unary("/test.Echo/Unary")
    response, details = call.with_call(LARGE, timeout=TIMEOUT)
    assert response == LARGE[::-1]
    assert dict(details.trailing_metadata())["length"] == str(len(LARGE))

    failure = call.future(b"fail", timeout=TIMEOUT).exception()
    assert (failure.code(), failure.details()) == (grpc.StatusCode.NOT_FOUND, "no such thing"), failure

    # Each message waits for the previous response, so a proxy that buffers a body would never finish.
    requests: Queue[bytes | None] = Queue()
    responses = channel.stream_stream("/test.Echo/Stream")(iter(requests.get, None), timeout=TIMEOUT)
    for word in (b"one", b"two", b"three"):
        requests.put(word)
        assert next(responses) == word.upper()
    requests.put(None)
    assert list(responses) == []
    assert responses.code() == grpc.StatusCode.OK


def call_websocket(address: str) -> None:
    with connect(f"ws://{address}/chat", proxy=None, max_size=None, compression=None, open_timeout=TIMEOUT) as socket:
        for message in ("hello", LARGE, "goodbye"):
            socket.send(message)
            assert socket.recv(TIMEOUT) == message


if __name__ == "__main__":
    {"serve": run_servers, "grpc": call_grpc, "websocket": call_websocket}[sys.argv[1]](sys.argv[2])
