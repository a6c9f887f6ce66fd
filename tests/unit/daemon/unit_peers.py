"""What the units of the `host` section talk to: a fake kubeadm, and a receiver of OTLP."""

import contextlib
import json
import queue
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest

TOKEN = "abcdef." + "good" * 4
EXPIRED = "abcdef." + "past" * 4
WRONG = "abcdef." + "typo" * 4
KUBELET_ENDS = "abcdef." + "half" * 4
JOIN = {
    "api_server": "127.0.0.1:1",
    "ca_cert_hashes": ["sha256:" + "0" * 64],
    "token_ref": "secret://k8s",
    "node_labels": ["example.com/gpu=h100", "rack=7"],
}

_KUBEADM = f"""#!{sys.executable} -S
import json, os, pathlib, sys
if sys.argv[1] == "version":
    sys.exit(print("v1.33.2"))
root = pathlib.Path(__file__).parents[2]
config = json.load(open(sys.argv[3]))
token = config["discovery"]["bootstrapToken"].pop("token")
with open(root / "joins", "a") as joins:
    print(json.dumps(dict(argv=sys.argv[1:], environment=dict(os.environ), config=config)), file=joins)
if token.endswith("past"):
    sys.exit("error execution phase preflight: couldn't validate the identity of the API Server: "
             'could not find a JWS signature in the cluster-info ConfigMap for token ID "abcdef"')
if token.endswith("typo"):
    sys.exit("error execution phase preflight: couldn't validate the identity of the API Server: "
             "failed to verify JWS signature of received cluster info object, can't trust this API Server")
if not token.endswith(("good", "half")):
    sys.exit("error execution phase preflight: [ERROR CRI]: container runtime is not running " + token)
files = [root / "etc/kubernetes/kubelet.conf", root / "etc/kubernetes/pki/ca.crt"]
if any(file.exists() for file in files):
    sys.exit("error execution phase preflight: [ERROR FileAvailable--etc-kubernetes]: already exists")
files[1].parent.mkdir(parents=True, exist_ok=True)
# The real ones write both before the cluster has accepted the kubelet.
files[0].write_text("    client-certificate: /var/lib/kubelet/pki/kubelet-client-current.pem")
files[1].touch()
if token.endswith("half"):
    sys.exit("error execution phase kubelet-wait-bootstrap: the kubelet is not healthy")
(root / "var/lib/kubelet/pki").mkdir(parents=True, exist_ok=True)
(root / "var/lib/kubelet/pki/kubelet-client-current.pem").touch()
"""


def install_kubeadm(root):
    """Return a function that lists the joins so far, without their tokens."""
    program = root / "usr/bin/kubeadm"
    program.parent.mkdir(parents=True)
    program.write_text(_KUBEADM)
    program.chmod(0o755)
    (root / "joins").touch()
    return lambda: [json.loads(line) for line in (root / "joins").read_text().splitlines()]


class _Export(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.exports.put((self.path, self.headers, ExportMetricsServiceRequest.FromString(body)))
        self.send_response_only(self.server.status)
        for header in self.server.headers.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(self.server.body)


@contextlib.contextmanager
def receiving():
    """Provide a receiver with `url`, the queue `exports`, and the `status`, `headers` and `body` of its answers."""
    with HTTPServer(("127.0.0.1", 0), _Export) as server:
        server.url, server.exports, server.status = f"http://127.0.0.1:{server.server_port}", queue.Queue(), 200
        server.headers, server.body = {"content-type": "application/x-protobuf"}, b""
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def attributes(message):
    return {one.key: one.value.string_value for one in message.attributes}
