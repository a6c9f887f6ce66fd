"""Derive the portal's colours from one brand colour, so that they meet WCAG 2 AA in the light and the dark theme.

A colour that is too pale or too dark for a theme keeps its hue, and changes its lightness no more than it must.

The CSS variable `--brand` is the colour of fills, such as buttons, and `--on-brand` is that of the text on them.
`--act` is the accent colour for text.
"""

from __future__ import annotations

import colorsys
from collections.abc import Callable
from typing import Final

__all__: list[str] = []

_Color = tuple[int, int, int]

# Each theme's background colours: `--ground`, `--page` and `--hover` of base.css.
_LIGHT: Final = ("#ffffff", "#f5f6f8", "#f6f7f8")
_DARK: Final = ("#181b1f", "#101215", "#1f2328")
_WHITE: Final = (255, 255, 255)
_BLACK: Final = (0, 0, 0)
# WCAG AA requires contrast ratios of 4.5 for text and 3 for shapes. The margin covers a browser's rounding.
_TEXT_CONTRAST: Final = 4.6
_SHAPE_CONTRAST: Final = 3.05
# The background of a selected item is tinted with this share of `--act`.
_TINT: Final = 0.1
_LIGHTNESS_STEPS: Final = 200


def style_sheet(color: str) -> str:
    """Return the variables `--brand`, `--on-brand` and `--act` for a colour like `#0b6b57`."""
    # In the light theme, a fill is as dark as text. A paler one would need black text, which looks disabled.
    light = _theme(color, _LIGHT, fill_contrast=_TEXT_CONTRAST, lightness_limit=0)
    dark = _theme(color, _DARK, fill_contrast=_SHAPE_CONTRAST, lightness_limit=1)
    lines = (f"  --{name}: light-dark({_hex(light[name])}, {_hex(dark[name])});\n" for name in light)
    return f":root {{\n{''.join(lines)}}}\n"


def text_color_on(color: str) -> str:
    """Return white or black, whichever is easier to read on `color`."""
    return _hex(_text_on(_parse(color)))


def _theme(
    color: str, surface_colors: tuple[str, ...], *, fill_contrast: float, lightness_limit: float
) -> dict[str, _Color]:
    """Return one theme's variables. Colours may shift towards `lightness_limit`: 0 is black, and 1 is white."""
    surfaces = [_parse(surface) for surface in surface_colors]

    def is_visible(fill: _Color) -> bool:
        return all(_contrast(fill, surface) >= fill_contrast for surface in surfaces)

    def is_readable(text: _Color) -> bool:
        return all(_contrast(text, _tinted(surface, text)) >= _TEXT_CONTRAST for surface in surfaces)

    brand = _nearest(_parse(color), is_visible, lightness_limit)
    return {"brand": brand, "on-brand": _text_on(brand), "act": _nearest(_parse(color), is_readable, lightness_limit)}


def _nearest(color: _Color, fits: Callable[[_Color], bool], lightness_limit: float) -> _Color:
    """Return the first shade that fits, on the way from `color` to black or white. Black or white always fits."""
    hue, lightness, saturation = colorsys.rgb_to_hls(*(channel / 255 for channel in color))

    def shade(step: int) -> _Color:
        red, green, blue = colorsys.hls_to_rgb(
            hue, lightness + (lightness_limit - lightness) * step / _LIGHTNESS_STEPS, saturation
        )
        return round(red * 255), round(green * 255), round(blue * 255)

    shades = map(shade, range(_LIGHTNESS_STEPS + 1))
    return next(filter(fits, shades))


def _text_on(fill: _Color) -> _Color:
    return max(_WHITE, _BLACK, key=lambda text: _contrast(text, fill))


def _tinted(surface: _Color, tint: _Color) -> _Color:
    red, green, blue = (round(below + (above - below) * _TINT) for below, above in zip(surface, tint, strict=True))
    return red, green, blue


def _contrast(first: _Color, second: _Color) -> float:
    darker, lighter = sorted((_luminance(first), _luminance(second)))
    return (lighter + 0.05) / (darker + 0.05)


def _luminance(color: _Color) -> float:
    """Return the relative luminance, as WCAG 2 defines it."""
    shares = (channel / 255 for channel in color)
    red, green, blue = (share / 12.92 if share <= 0.04045 else ((share + 0.055) / 1.055) ** 2.4 for share in shares)
    return float(0.2126 * red + 0.7152 * green + 0.0722 * blue)


def _parse(color: str) -> _Color:
    red, green, blue = bytes.fromhex(color.removeprefix("#"))
    return red, green, blue


def _hex(color: _Color) -> str:
    return f"#{bytes(color).hex()}"
