"""Signed addresses in a store, each for one method, one file and a short time. botocore signs those of S3."""

from __future__ import annotations

import base64
import hashlib
import re
from typing import Final
from urllib.parse import unquote, urlencode, urlsplit

from bettercompute.capacity.backup_chains import ADDRESS_LIFETIME_S
from bettercompute.capacity.backup_store import MANIFESTS, Store, StoreKind, header_of
from bettercompute.protocol.statuses import Reason, refuse

__all__ = ["CONDITION", "Signer"]

CONDITION: Final = {"if-none-match": "*"}

_PAIR: Final = re.compile(r"([^\s:]+)\s*[:\s]\s*(\S+)")
_NAMED: Final = r"(?im)^\s*(?:export\s+)?aws_{} *= *[\"']?([^\s\"']+)"
# The bucket is in the host's name, as in backups.s3.eu-west-1.amazonaws.com.
_BUCKET_IN_HOST: Final = re.compile(r".+\.s3[.-].+")
_PAGE_KEYS: Final = 1_000


class Signer:
    """Knows a store's login. Raises `Refused` if that has the wrong form."""

    def __init__(self, store: Store, login: bytes, *, now_ms: int) -> None:
        self._store = store
        self._now_ms = now_ms
        self._text = login.removeprefix(b"\xef\xbb\xbf").decode(errors="replace").strip()
        self.header = b""
        """The value of `Authorization`, for a store with a shared password."""
        if store.kind is StoreKind.HTTP and store.authorization:
            if (header := header_of(login)) is None:
                raise refuse(
                    Reason.CONFLICT, f"{store.authorization} must be one line: USER:PASSWORD, or `Bearer TOKEN`"
                )
            self.header = header

    def address(self, method: str, file: str, *, lifetime_s: int = ADDRESS_LIFETIME_S) -> str:
        """Return the address of a file. If the store is `conditional`, a PUT must have the header `CONDITION`."""
        url = self._store.url_of(file)
        if self._store.kind is StoreKind.S3:
            return self._for_s3(method, url, lifetime_s)
        return self._for_nginx(method, url, lifetime_s) if self._store.is_signed else url

    def listing(self, *, after: str) -> str:
        """Return the address that lists the manifests, at least those whose names follow `after`."""
        if self._store.kind is not StoreKind.S3:
            return self.address("GET", MANIFESTS)
        parts = urlsplit(self._store.url)
        bucket, _, folder = parts.path.strip("/").partition("/")
        if _BUCKET_IN_HOST.fullmatch(parts.hostname or ""):
            bucket, folder = "", parts.path.strip("/")
        prefix = f"{folder}/{MANIFESTS}".lstrip("/")
        query = urlencode({"list-type": 2, "max-keys": _PAGE_KEYS, "prefix": prefix, "start-after": prefix + after})
        return self._for_s3("GET", f"{parts.scheme}://{parts.netloc}/{bucket}?{query}", ADDRESS_LIFETIME_S)

    def _for_s3(self, method: str, url: str, lifetime_s: int) -> str:
        # Imported late: they take a tenth of a second, and most processes sign nothing.
        from botocore.auth import S3SigV4QueryAuth
        from botocore.awsrequest import AWSRequest
        from botocore.credentials import Credentials

        request = AWSRequest(method, url, headers=CONDITION if method == "PUT" and self._store.conditional else {})
        S3SigV4QueryAuth(Credentials(*self._keys()), "s3", self._store.region, lifetime_s).add_auth(request)
        return str(request.url)

    def _keys(self) -> tuple[str, str]:
        """Take `ACCESS_KEY:SECRET_KEY`, the two on lines of their own, or a file of AWS's tools."""
        named = [re.search(_NAMED.format(name), self._text) for name in ("access_key_id", "secret_access_key")]
        if named[0] and named[1]:
            return named[0][1], named[1][1]
        if pair := _PAIR.fullmatch(self._text):
            return pair[1], pair[2]
        raise refuse(
            Reason.CONFLICT, f"{self._store.authorization} holds no keys of S3: set it to ACCESS_KEY:SECRET_KEY"
        )

    def _for_nginx(self, method: str, url: str, lifetime_s: int) -> str:
        """Sign as nginx's `secure_link_md5` does, which knows no other hash."""
        expires_s = self._now_ms // 1000 + lifetime_s
        signed = f"{expires_s} {method} {unquote(urlsplit(url).path)} {self._text}".encode()
        digest = hashlib.md5(signed).digest()  # noqa: S324 - nginx's choice; the key is last, so it cannot be extended
        signature = base64.urlsafe_b64encode(digest).decode().rstrip("=")
        return f"{url}?expires={expires_s}&signature={signature}"
