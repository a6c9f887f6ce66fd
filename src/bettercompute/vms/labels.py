"""The title and the labels that a customer gives to an instance, a backup or a private network.

The control plane does not interpret them. In particular, no selector and no token's scope reads them.
See docs/vms/labels.md.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from bettercompute.protocol import messages
from bettercompute.protocol.limits import KIB, MAX_INSTANCE_LABELS
from bettercompute.protocol.statuses import Reason, refuse
from bettercompute.text.quoting import shown

__all__: list[str] = []

_TEXT_CHARS_MAX: Final = 255
# An instance's labels are in its spec, and the specs of a host share one budget (`sections`).
_LABELS_BYTES_MAX: Final = 2 * KIB
# A host name has at most 63 characters, and `generate_candidate_names` may append a suffix of 5.
_NAME_CHARS_MAX: Final = 58
# Terraform replaces a server that loses these labels (`openstack.pins`), so only an explicit removal drops them.
_OPENSTACK_PREFIX: Final = "openstack/"
# The lookbehind forbids a space at the end.
_KEY: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/ -]{0,127}(?<! )")
# Control characters, line separators, and the marks that reverse the text around them. `str.isprintable` would also
# refuse the joiners of emoji and of Persian, and depends on Python's version, whereas a stored spec must stay valid.
_UNSAFE_CHAR: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


@dataclass(frozen=True, slots=True, kw_only=True)
class TitleAndLabels:
    """A title and labels. Raises `Refused` if they exceed a limit."""

    title: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        _check_line(self.title, "the title")
        for key, value in self.labels.items():
            _check_key(key)
            _check_line(value, f"the value of the label {key}")
        size_bytes = sum(len(f"{key}{value}".encode()) for key, value in self.labels.items())
        if len(self.labels) > MAX_INSTANCE_LABELS or size_bytes > _LABELS_BYTES_MAX:
            problem = (
                f"these are {len(self.labels)} labels with {size_bytes:,} bytes, and the limit is "
                f"{MAX_INSTANCE_LABELS} with {_LABELS_BYTES_MAX:,}"
            )
            raise refuse(Reason.BAD_REQUEST, problem, fix="remove or shorten some")

    @property
    def details(self) -> dict[str, object]:
        """Return the title and the labels in the form for events and the audit log."""
        return {"title": self.title, "labels": dict(self.labels)}


@dataclass(frozen=True, slots=True, kw_only=True)
class LabelChange:
    """What a request changes. With `replace`, the labels that it does not set are removed."""

    title: str | None = None
    set: Mapping[str, str] = field(default_factory=dict)
    remove: Sequence[str] = ()
    replace: bool = False

    def applied_to(self, *, title: str, labels: Mapping[str, str]) -> TitleAndLabels:
        """Return a title and labels after the change."""
        if both := sorted(self.set.keys() & self.remove):
            raise refuse(Reason.BAD_REQUEST, f"the label {shown(both[0])} is both set and removed", fix="choose one")
        kept = {key: value for key, value in labels.items() if key not in self.remove}
        if self.replace:
            kept = {key: value for key, value in kept.items() if key.startswith(_OPENSTACK_PREFIX)}
        return TitleAndLabels(title=title if self.title is None else self.title, labels={**kept, **self.set})


def is_safe_single_line(text: str) -> bool:
    """Return whether a text is one line, which can neither fake nor hide the text around it."""
    return not _UNSAFE_CHAR.search(text)


def _check_line(text: str, what: str) -> None:
    if len(text) > _TEXT_CHARS_MAX:
        problem = f"{what} has {len(text):,} characters, and the limit is {_TEXT_CHARS_MAX}"
        raise refuse(Reason.BAD_REQUEST, problem, fix="shorten it")
    if unsafe := _UNSAFE_CHAR.search(text):
        problem = f"{what} has a line break or a control character (U+{ord(unsafe[0]):04X})"
        raise refuse(Reason.BAD_REQUEST, problem, fix="remove that")


def _check_key(key: str) -> None:
    if not _KEY.fullmatch(key):
        fix = "use up to 128 letters, digits, inner spaces and any of . _ : / -, and begin with a letter or a digit"
        raise refuse(Reason.BAD_REQUEST, f"{shown(key)} cannot be the key of a label", fix=fix)


UNLABELLED: Final = TitleAndLabels()


def labels_of(spec: messages.InstanceSpec) -> dict[str, str]:
    """Return an instance's labels."""
    return {label.key: label.value for label in spec.labels}


def set_title_and_labels(spec: messages.InstanceSpec, labelled: TitleAndLabels) -> None:
    """Replace an instance's title and labels."""
    spec.title = labelled.title
    spec.ClearField("labels")
    for key, value in sorted(labelled.labels.items()):
        spec.labels.add(key=key, value=value)


def check_entry(spec: messages.InstanceSpec) -> None:
    """Refuse a title or labels that no request could have given."""
    checked = TitleAndLabels(title=spec.title, labels=labels_of(spec))  # raises for a bad title or label
    if len(checked.labels) != len(spec.labels):
        raise refuse(Reason.BAD_REQUEST, "it has a label twice")


def list_filter_terms(spec: messages.InstanceSpec) -> list[str]:
    """Return every filter that an instance's labels meet: `KEY` and `KEY=VALUE` for each."""
    return [term for label in spec.labels for term in (label.key, f"{label.key}={label.value}")]


def parse_filter(text: str) -> str:
    """Return `KEY` or `KEY=VALUE` as `list_filter_terms` writes it, or refuse it."""
    key, equals, value = map(str.strip, text.partition("="))
    _check_key(key)
    return key + equals + value


def fold_for_search(text: str) -> str:
    """Return a text as a search compares it. The database's own `lower` may know only ASCII."""
    return unicodedata.normalize("NFKC", text).casefold()


def generate_candidate_names(title: str, *, noun: str, random_bytes: Callable[[int], bytes]) -> Iterator[str]:
    """Yield names to try for something that has only a title. Suffixes are random: counting up costs many queries."""
    if not title:
        raise refuse(Reason.BAD_REQUEST, f"the {noun} has neither a name nor a title", fix="give one of them")
    stem = hostname_from_title(title) or noun
    yield stem
    while True:
        yield f"{stem}-{random_bytes(2).hex()}"


def hostname_from_title(title: str) -> str:
    """Return the host name that is closest to a title. Empty: it has no Latin letter and no digit."""
    letters = (char for char in unicodedata.normalize("NFKD", title).casefold() if not unicodedata.combining(char))
    without_apostrophes = re.sub("['\u2019]", "", "".join(letters))
    words = re.findall("[a-z0-9]+", without_apostrophes)
    return "-".join(words)[:_NAME_CHARS_MAX].rstrip("-")
