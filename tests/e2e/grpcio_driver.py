"""A driver on grpcio that knows only driver.proto, with a method for each way to go wrong.

Arguments: its socket and its version. It prints the id of each invocation.
"""

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc

pb = grpc.protos("driver.proto")

METHODS = {
    "echo": lambda request: pb.InvokeResponse(output_json=request.input_json),
    "die": lambda _: os._exit(1),
    "hang": lambda _: threading.Event().wait(),
    "raise": lambda _: 1 / 0,
    "nonsense": lambda _: b"\xff\xff\xff",
    "no-json": lambda _: pb.InvokeResponse(output_json="[" * 100_000),
    "large": lambda _: pb.InvokeResponse(output_json=f'"{"x" * 2**20}"'),
    "refuse": lambda _: pb.InvokeResponse(reason="no-outlet", message="\0\x1b[2J" * 10_000),
    "bad-reason": lambda _: pb.InvokeResponse(reason="\0" * 1_000),
}


def describe(_request, _context):
    methods = [*(pb.Method(name=name) for name in METHODS), pb.Method(name="flood", streams=True)]
    return pb.DescribeResponse(protocol_version=1, name="odd", version=sys.argv[2], methods=methods)


def invoke(request, _context):
    os.write(1, f"{request.invocation_id}\n".encode())
    return METHODS[request.method](request)


def flood(_request, _context):
    while True:
        yield pb.StreamResponse(log="\0" * 1_000, progress=pb.Progress(stage="\0x" * 1_000, percent=1_000))


def serialize(answer):
    return answer if isinstance(answer, bytes) else answer.SerializeToString()


handlers = {
    "Describe": grpc.unary_unary_rpc_method_handler(describe, None, serialize),
    "Invoke": grpc.unary_unary_rpc_method_handler(invoke, pb.InvokeRequest.FromString, serialize),
    "Stream": grpc.unary_stream_rpc_method_handler(flood, None, serialize),
}
service = grpc.method_handlers_generic_handler("bettercompute.driver.v1.DriverPlugin", handlers)
server = grpc.server(ThreadPoolExecutor(8), [service])
server.add_insecure_port(f"unix:{sys.argv[1]}")
server.start()
server.wait_for_termination()
