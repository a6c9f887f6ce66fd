"""A backup store: the real nginx with WebDAV, and a password or signed addresses."""

import base64
import contextlib
import hashlib
import os
import re
import shutil
import socket
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.e2e.conftest import until
from tests.ports import free_port

PASSWORD = "the-store-s-own-password"
CREDENTIALS = base64.b64encode(f"hosts:{PASSWORD}".encode()).decode()
AUTHORIZATION = f"Basic {CREDENTIALS}"
LINK_KEY = "made-up-key-of-the-links"
PAGE = Path(__file__).resolve().parents[1] / "docs/vms/stores.md"

# As one process it keeps the test's user. Every path is its own, so it touches nothing of the machine's nginx.
CONFIGURATION = """
daemon off; master_process off; pid nginx.pid; error_log error.log;
events {{}}
http {{
    access_log access.log;
    client_body_temp_path data/incoming; proxy_temp_path temporary; fastcgi_temp_path temporary;
    uwsgi_temp_path temporary; scgi_temp_path temporary;
    server {{
        listen {address}:{port};
        root data;
        dav_methods PUT DELETE;
        create_full_put_path on;
        client_max_body_size 0;
        auth_basic backups;
        auth_basic_user_file "{folder}/passwords";
        if (-f "{folder}/full-$request_method") {{ return 507; }}
    }}
}}
"""


@dataclass(frozen=True)
class NginxStore:
    folder: Path
    url: str
    authorization = AUTHORIZATION

    def files(self):
        return sorted(path for path in (self.folder / "data/backups").rglob("*") if path.is_file())

    def path(self, url):
        return self.folder / "data/backups" / url.removeprefix(self.url)

    def set_password(self, password):
        digest = base64.b64encode(hashlib.sha1(password.encode(), usedforsecurity=False).digest()).decode()
        (self.folder / "passwords").write_text(f"hosts:{{SHA}}{digest}\n")

    @contextlib.contextmanager
    def full(self):
        """Answer each PUT with 507."""
        (self.folder / "full-PUT").touch()
        try:
            yield
        finally:
            (self.folder / "full-PUT").unlink()


@contextlib.contextmanager
def nginx_store(folder, *, network=None, address="127.0.0.1", launcher=(), configuration=None):
    """Serve until the block ends. `network` is a namespace of tests/hosts, and `launcher` precedes the command."""
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if nginx is None:
        pytest.skip("nginx is not installed")
    (folder / "data").mkdir(parents=True, exist_ok=True)
    port = free_port()
    store = NginxStore(folder, f"http://{address}:{port}/backups/")
    store.set_password(PASSWORD)
    (folder / "nginx.conf").write_text(
        (configuration or CONFIGURATION).format(folder=folder, address=address, port=port)
    )
    # It ends with a test that is killed.
    command = [*launcher, "setpriv", "--pdeathsig", "KILL", nginx, "-p", folder, "-e", "error.log", "-c", "nginx.conf"]

    def listens():
        with network.socket() if network else socket.socket() as client:
            return client.connect_ex((address, port)) == 0

    with subprocess.Popen(network.command(*command) if network else command, stdin=subprocess.DEVNULL) as process:
        try:
            until(lambda: process.poll() is not None or listens(), what="nginx")
            assert process.poll() is None, (folder / "error.log").read_text()
            yield store
        finally:
            process.kill()


def of_the_manual(folder, *, signed, edit=str, **options):
    """Serve one of the manual's two configurations, after `edit` has changed its text."""
    locations = edit(re.findall(r"(?s)```nginx\n.*?(    location .*?)}\n```", PAGE.read_text())[0 if signed else 1])
    locations = locations.replace("{", "{{").replace("}", "}}").replace("/srv/store", "{folder}/data")
    locations = locations.replace("/etc/nginx/store.passwords", "{folder}/passwords").replace("KEY", LINK_KEY)
    (folder / "data/backups").mkdir(parents=True)
    head = CONFIGURATION.partition("        root data;")[0]
    return nginx_store(folder, configuration=head + locations + "}} }}", **options)
