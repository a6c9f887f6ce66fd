"""Secrets by the API: set and listed, and never shown."""

import base64

BODY = {"value": base64.b64encode(b"s3cret").decode(), "labels": {"team": "a"}}


async def test_a_secret_is_set_listed_and_deleted(clients, context):
    stored = await clients["admin"].put("/v1/secrets/ngc-key", json=BODY)
    assert stored.status_code == 200, stored.text
    listed = await clients["operator"].get("/v1/secrets")
    [shown] = listed.json()["items"]
    assert (shown["name"], shown["labels"], shown["updated_by"]) == ("ngc-key", {"team": "a"}, "a-admin")
    assert "s3cret" not in listed.text
    [row] = await context.database.query("SELECT string_agg(audit_log::text, '') AS log FROM audit_log")
    assert "secret.set" in row["log"]
    assert BODY["value"] not in row["log"]
    assert (await clients["admin"].post("/v1/secrets/reseal")).json() == {"resealed": 0}
    assert (await clients["operator"].get("/v1/secrets/ngc-key")).json() == stored.json()
    assert (await clients["admin"].delete("/v1/secrets/ngc-key")).status_code == 204
    assert (await clients["operator"].get("/v1/secrets/ngc-key")).status_code == 404
    assert (await clients["admin"].delete("/v1/secrets/ngc-key")).status_code == 404


async def test_only_admins_set_secrets(clients):
    assert (await clients["operator"].put("/v1/secrets/a", json=BODY)).status_code == 403
    assert (await clients["operator"].delete("/v1/secrets/a")).status_code == 403
    assert (await clients["operator"].post("/v1/secrets/reseal")).status_code == 403
    assert (await clients["viewer"].get("/v1/secrets")).status_code == 403


async def test_bad_secrets_are_refused_with_the_limit(clients):
    long = {"value": base64.b64encode(bytes(64 * 1024 + 1)).decode()}
    refused = await clients["admin"].put("/v1/secrets/a", json=long)
    assert (refused.status_code, "65537 bytes, the limit is 65536" in refused.text) == (400, True)
    fits = {"value": base64.b64encode(bytes(64 * 1024)).decode()}
    assert (await clients["admin"].put("/v1/secrets/a", json=fits)).status_code == 200
    assert "not base64" in (await clients["admin"].put("/v1/secrets/a", json={"value": "%"})).text
    assert "is not a valid secret name" in (await clients["admin"].put("/v1/secrets/a b", json=BODY)).text


async def test_a_new_value_keeps_the_labels(clients):
    await clients["admin"].put("/v1/secrets/a", json=BODY)
    assert (await clients["admin"].put("/v1/secrets/a", json={"value": "YQ=="})).json()["labels"] == {"team": "a"}
    assert (await clients["admin"].put("/v1/secrets/a", json={"value": "YQ==", "labels": {}})).json()["labels"] == {}
