"""The nginx configuration of docs/vms/backups.md serves files, and nothing else."""

import re
from pathlib import Path

import httpx

from bettercompute.capacity.backup_store import file_name
from tests import nginx_store

PAGE = Path(__file__).resolve().parents[2] / "docs/vms/backups.md"


def test_the_store_of_the_manual_takes_large_files_and_keeps_its_folder(tmp_path, monkeypatch):
    locations = re.search(r"(?s)```nginx\n.*?(    location .*)}\n```", PAGE.read_text())[1]
    locations = locations.replace("{", "{{").replace("}", "}}").replace("/srv/store", "{folder}/data")
    locations = locations.replace("/etc/nginx/store.passwords", "{folder}/passwords")
    head, _, _ = nginx_store.CONFIGURATION.partition("        root data;")
    monkeypatch.setattr(nginx_store, "CONFIGURATION", head + locations + "}} }}")
    (tmp_path / "data/backups").mkdir(parents=True)
    with nginx_store.nginx_store(tmp_path) as store, httpx.Client(trust_env=False, verify=False, timeout=60) as http:
        url, content = store.url + file_name(bytes(16)), bytes(2 << 20)
        assert http.put(url, content=b"x").status_code == 401
        http.headers["authorization"] = store.authorization
        assert http.put(url, content=content).status_code == 201
        assert [http.request(method, store.url).status_code for method in ("GET", "DELETE")] == [404, 404]
        assert http.get(url).content == content
        assert (http.delete(url).status_code, store.files()) == (204, [])
