"""Signed URLs of backup storage, each for one method, one file and a short time. botocore signs those of S3.

A *store* is backup storage: an S3 bucket, or a web server such as nginx. An *address* is a URL in it, and a *manifest*
is the file that describes one backup. A *login* is the store's secret, and `store.authorization` is a reference to it.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, unquote, urlencode, urlsplit

from bettercompute.object_storage import MANIFESTS, Store, StoreKind, checksum_header, header_of
from bettercompute.protocol.statuses import Code, conflict
from bettercompute.vms.backups import buckets
from bettercompute.vms.backups.backup_chains import ADDRESS_LIFETIME_S
from bettercompute.vms.backups.buckets import Bucket

__all__ = ["CONDITION", "Signer"]

# The header that makes a PUT fail if the file exists already.
CONDITION: Final = {"if-none-match": "*"}

# An access key and a secret key, separated by a colon or whitespace.
_KEY_PAIR: Final = re.compile(r"([^\s:]+)\s*[:\s]\s*(\S+)")
# A line such as `aws_access_key_id = VALUE` or `export AWS_ACCESS_KEY_ID=VALUE`. `{}` stands for the key's name.
_CREDENTIALS_LINE: Final = r"(?im)^\s*(?:export\s+)?aws_{} *= *[\"']?([^\s\"']+)"
PAGE_KEYS: Final = 1_000


class Signer:
    """Signs URLs with a store's login. Raises `Refused` if the login has the wrong form."""

    def __init__(self, store: Store, login: bytes, *, now_ms: int) -> None:
        self._store = store
        self._now_ms = now_ms
        # Drop a UTF-8 byte order mark.
        self._login = login.removeprefix(b"\xef\xbb\xbf").decode(errors="replace").strip()
        self.header = b""
        """The value of `Authorization`, for a store with a shared password."""
        if store.kind is StoreKind.HTTP and store.authorization:
            if (header := header_of(login)) is None:
                problem = f"{store.authorization} must be one line: USER:PASSWORD, or `Bearer TOKEN`"
                raise conflict(Code.BACKUP_STORAGE_UNUSABLE, problem)
            self.header = header

    def address(
        self, method: str, file: str, *, lifetime_s: int = ADDRESS_LIFETIME_S, md5: bytes = b"", size_bytes: int = 0
    ) -> str:
        """Return the address of a file. A PUT must have the headers of `upload_headers`, for the same `md5`.

        With `size_bytes`, S3 takes no body of another length. nginx has only its `client_max_body_size`.
        """
        url = self._store.url_of(file)
        if self._store.kind is StoreKind.S3:
            headers = self.upload_headers(md5) | ({"content-length": str(size_bytes)} if size_bytes else {})
            return self._for_s3(method, url, lifetime_s, headers=headers if method == "PUT" else {})
        return self._for_nginx(method, url, lifetime_s) if self._store.is_signed else url

    def upload_headers(self, md5: bytes) -> dict[str, str]:
        """Return the headers of a PUT. They are signed, because AWS refuses a `Content-MD5` that is not."""
        return (CONDITION if self._store.conditional else {}) | (checksum_header(md5) if md5 else {})

    def listing(
        self,
        *,
        after: str,
        bucket: Bucket | None = None,
        continuation_token: str = "",
        page_keys: int = PAGE_KEYS,
        folder: str = MANIFESTS,
    ) -> str:
        """Return the address that lists the manifests, or a bucket's `folder`: at least the names after `after`."""
        if self._store.kind is not StoreKind.S3:
            return self.address("GET", MANIFESTS)
        bucket = bucket or buckets.list_candidate_buckets(self._store.url)[0]
        prefix = bucket.prefix + folder
        query = {"list-type": "2", "max-keys": str(page_keys), "prefix": prefix, "start-after": prefix + after}
        if continuation_token:
            query["continuation-token"] = continuation_token
        return self.bucket_address(bucket, query)

    def bucket_address(self, bucket: Bucket, query: Mapping[str, str]) -> str:
        """Return the address of a GET about the bucket itself."""
        return self._for_s3("GET", f"{bucket.url}?{urlencode(query, quote_via=quote)}", ADDRESS_LIFETIME_S, headers={})

    def _for_s3(self, method: str, url: str, lifetime_s: int, *, headers: Mapping[str, str]) -> str:
        # Imported late: they take a tenth of a second, and most processes sign nothing.
        from botocore.auth import S3SigV4QueryAuth
        from botocore.awsrequest import AWSRequest
        from botocore.credentials import Credentials

        request = AWSRequest(method, url, headers=dict(headers))
        S3SigV4QueryAuth(Credentials(*self._keys()), "s3", self._store.region, lifetime_s).add_auth(request)
        return str(request.url)

    def _keys(self) -> tuple[str, str]:
        """Return the access key and the secret key.

        The login is `ACCESS_KEY:SECRET_KEY`, the two keys on lines of their own, or a credentials file of AWS's tools.
        """
        access_key = re.search(_CREDENTIALS_LINE.format("access_key_id"), self._login)
        secret_key = re.search(_CREDENTIALS_LINE.format("secret_access_key"), self._login)
        if access_key and secret_key:
            return access_key[1], secret_key[1]
        if pair := _KEY_PAIR.fullmatch(self._login):
            return pair[1], pair[2]
        problem = f"{self._store.authorization} holds no keys of S3"
        raise conflict(Code.BACKUP_STORAGE_UNUSABLE, problem, "set it to ACCESS_KEY:SECRET_KEY")

    def _for_nginx(self, method: str, url: str, lifetime_s: int) -> str:
        """Sign as nginx's `secure_link_md5` does, which knows no other hash."""
        expires_s = self._now_ms // 1000 + lifetime_s
        signed = f"{expires_s} {method} {unquote(urlsplit(url).path)} {self._login}".encode()
        digest = hashlib.md5(signed).digest()  # noqa: S324 - nginx's choice; the key is last, so it cannot be extended
        signature = base64.urlsafe_b64encode(digest).decode().rstrip("=")
        return f"{url}?expires={expires_s}&signature={signature}"
