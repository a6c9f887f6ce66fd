"""Split ASN.1 into its elements by the Basic Encoding Rules (X.690), for data that strict DER parsers refuse."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Element", "read"]

_CONSTRUCTED = 0x20
_INDEFINITE = 0x80
_END_OF_CONTENT = b"\0\0"


@dataclass(frozen=True, slots=True, kw_only=True)
class Element:
    """One tag, length and value."""

    encoded: bytes
    content: bytes
    """For a constructed element: the contents of its children, joined."""
    children: tuple[Element, ...] = ()


def read(data: bytes, *, depth_max: int, depth: int = 0) -> Element:
    """Return the element at the start of `data`. Raises `ValueError` if it is truncated or nests too deep."""
    if depth > depth_max:
        raise ValueError(f"it nests more than {depth_max} elements")
    tag, length = data[:2]
    offset, indefinite = 2, length == _INDEFINITE
    if length > _INDEFINITE:
        offset += length - _INDEFINITE
        length = int.from_bytes(data[2:offset], "big")
    end = len(data) if indefinite else offset + length
    if end > len(data) or (indefinite and not tag & _CONSTRUCTED):
        raise ValueError("an element is truncated")
    if not tag & _CONSTRUCTED:
        return Element(encoded=data[:end], content=data[offset:end])
    children: list[Element] = []
    while not (data.startswith(_END_OF_CONTENT, offset) if indefinite else offset == end):
        children.append(read(data[offset:end], depth_max=depth_max, depth=depth + 1))
        offset += len(children[-1].encoded)
    return Element(
        encoded=data[: offset + len(_END_OF_CONTENT) if indefinite else end],
        content=b"".join(child.content for child in children),
        children=tuple(children),
    )
