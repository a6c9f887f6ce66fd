"""Add our vendor data to the files of an imported guest's original cloud-init drive.

The drive's own vendor data is kept. The drive has the format of NoCloud or of an OpenStack config drive.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping

from bettercompute.vms.guest import kept_seeds

__all__: list[str] = []


def with_vendor_data(files: Mapping[str, bytes], ours: bytes) -> dict[str, bytes]:
    """Return a copy of the drive's files, by path, with `ours` appended to their vendor data."""
    changed = dict(files)
    # `NO_CLOUD` is the name of the file that marks a NoCloud drive.
    if ours and kept_seeds.NO_CLOUD in files:
        changed["vendor-data"] = _joined(files.get("vendor-data", b""), ours)
    elif ours:
        # A config drive has a folder for each version of its format, of which cloud-init chooses one.
        meta_data_paths = [path for path in files if path.endswith("/meta_data.json")]
        for meta_data_path in meta_data_paths:
            path = meta_data_path.replace("/meta_data.", "/vendor_data.")
            joined = _joined(_cloud_init_part(files.get(path, b"")), ours)
            changed[path] = json.dumps({"cloud-init": joined.decode(errors="replace")}).encode()
    return changed


def _cloud_init_part(vendor_data: bytes) -> bytes:
    with contextlib.suppress(ValueError, RecursionError):
        value = json.loads(vendor_data)
        text = value.get("cloud-init") if isinstance(value, dict) else value
        return text.encode() if isinstance(text, str) else b""
    return b""


def _joined(original: bytes, ours: bytes) -> bytes:
    """Join two vendor data as a MIME message, the only container for every form that cloud-init reads."""
    if not original.strip():
        return ours
    # Imported late to keep an idle daemon small.
    import email
    from email.mime.application import MIMEApplication
    from email.mime.multipart import MIMEMultipart

    message = MIMEMultipart()
    for content in (original, ours):
        if b"mime-version:" in content[:4096].lower():
            message.attach(email.message_from_bytes(content))
        else:
            part = MIMEApplication(content, "gzip")
            # gzip's magic number.
            if not content.startswith(b"\x1f\x8b"):
                part.set_type("text/plain")  # cloud-init then goes by the first line
            message.attach(part)
    return message.as_bytes()
