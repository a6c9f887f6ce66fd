"""A backup store on S3: the real MinIO."""

import contextlib
import http.client
import os
import shutil
import socket
import subprocess
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from bettercompute.object_storage import Store, StoreKind, checksum_header, md5_of
from bettercompute.services.store_addresses import Signer
from tests.e2e.conftest import until
from tests.ports import free_port

ACCESS_KEY, SECRET_KEY = "made-up-access", "made-up-secret-of-the-bucket"
LOGIN = f"{ACCESS_KEY}:{SECRET_KEY}"
REGION = "eu-1"


@dataclass(frozen=True)
class MinioStore:
    server: str
    network: object = None
    bucket: str = "backups"

    @property
    def url(self):
        return f"{self.server}/{self.bucket}"

    def send(self, method, url, body=None, headers=None):
        """Return the status and the body of the answer to a request as it is."""
        parts = urlsplit(url)
        with contextlib.closing(http.client.HTTPConnection(parts.netloc)) as client:
            client.sock = self.network.socket() if self.network else socket.socket()
            client.sock.connect((parts.hostname, parts.port))
            client.request(method, f"{parts.path}?{parts.query}", body, headers or {})
            answer = client.getresponse()
            return answer.status, answer.read()

    def ask(self, method, name, body=None, headers=None):
        """Act as the bucket's owner. `name` may have a query."""
        signer = Signer(Store(url=self.url, kind=StoreKind.S3, region=REGION), LOGIN.encode(), now_ms=0)
        headers = (headers or {}) | (checksum_header(md5_of(body)) if body else {})
        url = f"{self.url}{name}" if name.startswith("?") else f"{self.url}/{name}"
        status, answer = self.send(method, signer._for_s3(method, url, 900, headers=headers), body, headers)
        assert status < 300, answer
        return answer

    def files(self):
        """Return the sizes of the objects by name."""
        listing = self.ask("GET", "").decode().split("<Key>")[1:]
        return {one.partition("<")[0]: int(one.partition("<Size>")[2].partition("<")[0]) for one in listing}

    def alter(self, name):
        """Change one byte of an object, and return what it was."""
        original = self.ask("GET", name)
        middle = len(original) // 2
        self.ask("PUT", name, original[:middle] + bytes([original[middle] ^ 1]) + original[middle + 1 :])
        return original

    def configure(self, setting, root, content):
        """Set a setting of the bucket, such as `versioning`."""
        self.ask(
            "PUT",
            f"?{setting}=",
            f'<{root} xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{content}</{root}>'.encode(),
        )

    def with_bucket(self, name, *, object_lock=False):
        made = MinioStore(self.server, self.network, name)
        made.ask("PUT", "", headers={"x-amz-bucket-object-lock-enabled": "true"} if object_lock else {})
        return made


@contextlib.contextmanager
def minio_store(folder: Path, *, network=None, address="127.0.0.1", launcher=()):
    """Serve the bucket `backups` until the block ends. `network` is a namespace of tests/hosts."""
    if shutil.which("minio") is None:
        pytest.skip("minio is not installed")
    (folder / "data").mkdir(parents=True, exist_ok=True)
    listen = f"{address}:{free_port()}"
    settings = {"ROOT_USER": ACCESS_KEY, "ROOT_PASSWORD": SECRET_KEY, "SITE_REGION": REGION}
    settings |= {"UPDATE": "off", "BROWSER": "off"}
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder)} | {f"MINIO_{k}": v for k, v in settings.items()}
    command = [*launcher, "setpriv", "--pdeathsig", "KILL", "minio", "server", "--address", listen, folder / "data"]
    store = MinioStore(f"http://{listen}", network)

    def is_ready():
        with contextlib.suppress(OSError, http.client.HTTPException):
            return store.send("GET", f"{store.server}/minio/health/cluster")[0] == 200

    with (
        (folder / "minio.log").open("w") as log,
        subprocess.Popen(
            network.command(*command) if network else command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        ) as process,
    ):
        try:
            until(lambda: process.poll() is not None or is_ready(), what="minio")
            assert process.poll() is None, (folder / "minio.log").read_text()
            yield store.with_bucket(store.bucket)
        finally:
            process.kill()
