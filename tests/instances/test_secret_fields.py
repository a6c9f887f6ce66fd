"""No answer, log line, event, audit entry or stored answer quotes a field that the models mark as secret."""

import hashlib
import hmac
import json
import re

import pytest
from pydantic import ValidationError
from structlog.testing import capture_logs

from bettercompute.api.sessions import NewSessionShape
from bettercompute.api.validation_errors import sentences
from bettercompute.models.instances import InstanceRequest
from bettercompute.protocol import messages
from bettercompute.services.audit_content import of_payload
from tests.instances.shop import api_context, context, folder, shop, store  # noqa: F401 - fixtures

# ruff: noqa: F811 - fixtures
MARKER = "hunter2"
LOOKS_SECRET = re.compile(
    r"(^|_)(password|passphrase|secret|token|credentials?|keys?|user_data|url|login|code|verifier|nonce|value|payload)$"
)
NOT_SECRET = {
    "ApiTokenRequest.login": "none, user or root",
    "ApproverShape.public_key": "the CLI derives it",
    "SwitchHeader.value": "viewers read it, and a login goes into `value_ref`",
}
# Each is wrong for most fields in another way: by its form, length, characters or type.
BAD_VALUES = (
    MARKER,
    f"{MARKER}\N{NO-BREAK SPACE}and more",
    f"{MARKER}\0",
    f"{MARKER}\ud800",
    MARKER * 1_000,
    f"https://user:{MARKER}@store.invalid/a?token={MARKER}",
    [[MARKER]],
    {"name": MARKER * 100},
)
# Values that get past validation, so that the services see the secret beside them.
VALID = {
    "kind": "s3",
    "image": "demo",
    "url": "https://store.invalid/a",
    "sha256": "0" * 64,
    "redirect": "https://console.invalid/console/",
    "value": "eA==",
}


class Document:
    def __init__(self, app):
        self.whole = app.openapi()

    def resolved(self, schema):
        """Return the object that a schema stands for, or is a list of, and whether it is such a list."""
        for part in (schema, *schema.get("anyOf", ())):
            if "items" in part:
                return self.resolved(part["items"])[0], True
            if "$ref" in part:
                return self.whole["components"]["schemas"][part["$ref"].rpartition("/")[2]], False
        return schema, False

    def bodies(self):
        for path, operations in self.whole["paths"].items():
            for method, operation in operations.items():
                if content := operation.get("requestBody", {}).get("content", {}).get("application/json"):
                    yield method, re.sub(r"\{.*?\}", "site", path), content["schema"]

    def fields(self, schema, path=()):
        """Yield the path, the model and the schema of every field. A payload or a spec counts as one field."""
        model, is_list = self.resolved(schema)
        for name, field in model.get("properties", {}).items():
            here = (*path, *([0] if is_list else []), name)
            yield here, model, field
            if not field.get("x-secret") and name not in {"spec", "sections"}:
                yield from self.fields(field, here)

    def filled(self, schema, path=None, value=None):
        """Return a value with all required fields. With a path, `value` is there."""
        if path == ():
            return value
        model, is_list = self.resolved(schema)
        if is_list:
            return [self.filled(model, path and path[1:], value)]
        if "properties" not in model:
            return model.get("enum", ["web"])[0]
        made = {}
        for name in model.get("required", ()):
            field = model["properties"][name]
            made[name] = VALID[name] if name in VALID else self.filled(field)
        return made | ({path[0]: self.filled(model["properties"][path[0]], path[1:], value)} if path else {})

    def bad_bodies(self, schema):
        for path, _, field in self.fields(schema):
            if not field.get("x-secret"):
                continue
            for value in BAD_VALUES:
                # The host of a BMC is no secret, but a login before it is.
                is_host = path[-1] == "bmc" and isinstance(value, str)
                yield json.dumps(self.filled(schema, path, f"user:{value}@bmc.invalid" if is_host else value))
            # The whole body or a parent is encoded twice, as text.
            for depth in range(len(path)):
                yield json.dumps(self.filled(schema, path[:depth], json.dumps({path[-1]: MARKER})))
            plain = json.dumps(self.filled(schema, path, MARKER))
            yield plain.replace(f'"{path[-1]}":', f'"{path[-1]}x":')
            yield plain.replace(f'"{MARKER}"', MARKER)


async def test_a_field_whose_name_looks_secret_is_marked(shop):
    document = Document(shop.app)
    unmarked = {
        f"{model['title']}.{path[-1]}"
        for _, _, schema in document.bodies()
        for path, model, field in document.fields(schema)
        if LOOKS_SECRET.search(path[-1]) and field.get("type") != "boolean" and not field.get("x-secret")
    }
    assert unmarked == set(NOT_SECRET), "write its type as `Secret[...]`, or say in NOT_SECRET why it is none"


async def test_a_bad_secret_is_quoted_nowhere(shop):
    await shop.order("site")
    document, quoted, sent = Document(shop.app), set(), 0
    with capture_logs() as logs:
        for method, path, schema in document.bodies():
            for body in document.bad_bodies(schema):
                headers = {"content-type": "application/json", "idempotency-key": str(sent := sent + 1)}
                answer = await shop.http.request(method, path, content=body, headers=shop.headers("admin") | headers)
                assert answer.status_code != 500, (path, body[:200])
                # The answer to a password that was accepted has it, so that a shop can show it.
                if MARKER in answer.text and not (answer.is_success and path.endswith("/password")):
                    quoted.add(f"{method} {path}: {answer.text[:300]}")
    assert sent > 300
    assert not quoted, "\n".join(sorted(quoted))
    assert MARKER not in repr(logs)
    tables = [
        row[0]
        for row in await shop.database.query("SELECT tablename FROM pg_tables WHERE schemaname = current_schema()")
    ]
    assert {"audit_log", "idempotency_keys"} < set(tables)
    for table in tables:
        found = f"SELECT one::text FROM {table} one WHERE one::text ~ '{MARKER}|{MARKER.encode().hex()}'"
        assert not await shop.database.query(found), table


async def test_the_secrets_in_a_payload_are_neither_quoted_nor_audited(shop):
    url = f"https://user:{MARKER}@logs.invalid/a?signature={MARKER}"
    for kind, payload in (
        ("script.user", {"argv": ["env"], "variables": f"TOKEN={MARKER}"}),
        ("script.user", {"argv": ["cat"], "input": [MARKER]}),
        ("driver.invoke", {"driver": "pdu", "method": "on", "input": f'{{"password": {MARKER}}}'}),
        ("logs.collect", {"upload_url": url, "upload_headers": MARKER}),
    ):
        answer = await shop.send("POST", "commands", {"kind": kind, "payload": payload, "nodes": ["h1"]})
        assert answer.is_client_error
        assert "payload of" in answer.text
        assert MARKER not in answer.text
    proxied = messages.site.SiteHttpProxyPayload(url=url, headers=[{"name": "x-api-key", "value": MARKER}])
    assert of_payload(proxied) == {"url": "https://...@logs.invalid/a", "headers": [{"name": "x-api-key"}]}


@pytest.mark.parametrize(
    ("password", "cause"),
    [
        ("Tr0ub4dor\N{NO-BREAK SPACE}and3", "(no-break space, U+00A0): remove it"),
        ("Tr0ub4dor\n", "(line break, U+000A): remove it"),
        ("Tr0ub", "password is too short: use 8 to 128 characters"),
        ("Tr0ub" * 30, "password is too long: use 8 to 128 characters"),
        (12345678, "password must be text"),
    ],
)
def test_the_refusal_of_a_password_names_its_cause(password, cause):
    with pytest.raises(ValidationError) as raised:
        InstanceRequest(name="web", image="demo", password=password)
    errors = [error | {"loc": ("body", *error["loc"])} for error in raised.value.errors()]
    sentence = sentences(errors, body=InstanceRequest)
    assert sentence.endswith(cause)
    assert str(password)[:5] not in sentence + str(raised.value)


def test_a_repr_has_no_secret_field():
    request = InstanceRequest(name="web", image="demo", password=MARKER * 2, user_data=MARKER + "0")
    assert MARKER not in repr(request) + str(request) + repr(NewSessionShape.model_construct(token=MARKER))


async def test_the_stored_digest_of_a_request_with_a_secret_needs_the_bearer(shop):
    login = {"bmc": "192.0.2.1", "bmc_user": "root", "bmc_password": MARKER}
    body = json.dumps({"machines": [{"name": "m1", "mac": "02:00:00:00:00:01", "site": "default", **login}]})
    headers = shop.headers("admin") | {"content-type": "application/json", "idempotency-key": "k"}
    first = await shop.http.post("/v1/machines", content=body, headers=headers)
    assert first.is_success, first.text
    plain = hashlib.sha256(b"/v1/machines\0" + body.encode()).digest()
    with_target = hashlib.sha256(b'["POST", "/v1/machines", ""]\0' + body.encode()).digest()
    [row] = await shop.database.query("SELECT request_sha256 FROM idempotency_keys")
    assert row["request_sha256"] == hmac.digest(with_target, headers["authorization"].encode(), "sha256")
    stored_by_release = {"0.3.0": plain, "0.5.0": hmac.digest(plain, headers["authorization"].encode(), "sha256")}
    for release, digest in stored_by_release.items():
        await shop.database.query("UPDATE idempotency_keys SET request_sha256 = $1", digest)
        assert (await shop.http.post("/v1/machines", content=body, headers=headers)).json() == first.json(), release
