"""The nginx configuration of docs/vms/stores.md for a shared password serves files, and nothing else."""

import httpx

from bettercompute.object_storage import file_name
from tests import nginx_store


def test_the_store_of_the_manual_takes_large_files_and_keeps_its_folder(tmp_path):
    with (
        nginx_store.of_the_manual(tmp_path, signed=False) as store,
        httpx.Client(trust_env=False, verify=False, timeout=60) as http,
    ):
        url, content = store.url + file_name(bytes(16)), bytes(2 << 20)
        assert http.put(url, content=b"x").status_code == 401
        http.headers["authorization"] = store.authorization
        assert http.put(url, content=content).status_code == 201
        assert [http.request(method, store.url).status_code for method in ("GET", "DELETE")] == [404, 404]
        assert http.get(url).content == content
        assert (http.delete(url).status_code, store.files()) == (204, [])
