"""The list of what expires."""

from __future__ import annotations

from bettercompute.pki import expiry
from bettercompute.pki.certificates import DAY_MS
from docs.generators.markdown import code, generated, table


def page() -> str:
    """Return the page."""
    own = [
        (code(kind.name), f"{kind.lifetime_ms // DAY_MS:,} days", code(f"{kind.issuer}.key"), kind.effect, kind.fix)
        for kind in expiry.IN_KEY_FOLDER
    ]
    provided = [(code(kind.name), kind.effect, kind.fix) for kind in (*expiry.CONFIGURED, *expiry.IN_DSN)]
    return f"""# What expires

{generated("pki/expiry.py")}

`doctor`, the metric `better_compute_certificate_left_seconds` and the alert `CertificateExpiring` watch these
certificates under these names. [Certificates](../operate/certificates.md) has the commands, and what else expires.

## In the key folder

`serve` renews each when a third of its lifetime is left.

{table(("name", "lifetime", "renews itself beside", "once it has expired", "otherwise"), own)}

## Named in the configuration

You renew these. `sslcert` and `sslrootcert` are parts of `database.dsn`. Of a list of CAs, the last to expire counts.

{table(("name", "once it has expired", "what to do"), provided)}
"""
