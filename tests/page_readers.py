"""Which files are pages, and which tests can notice a change of one. `make test-pages` runs those tests."""

import ast
import re
import sys
from pathlib import Path

from tests import nginx_store

ROOT = Path(__file__).resolve().parents[1]
# The text and pictures of the manual, and the tables from which `make docs` fills it.
_PAGE = re.compile(r"(bench/)?[^/]*\.md|docs/.*\.(md|png|svg)|bench/results\.toml|docs/generators/failures\.toml")
_NAME_OF_A_PAGE = re.compile(r"\S*(\.md|failures\.toml|results\.toml)")
_READ_EVERY_FILE = ("tests/tidy/test_repository.py", "tests/tidy/test_tools.py")


def is_page(path: str) -> bool:
    """The page with nginx's configuration counts as code: the benches and many tests run their backup storage by it."""
    return bool(_PAGE.fullmatch(path)) and ROOT / path != nginx_store.PAGE


def page_readers(root: Path) -> list[Path]:
    """Return the test files that name a page, also through their imports or a conftest.py."""
    paths = [path.relative_to(root) for folder in ("bench", "docs", "tests") for path in (root / folder).rglob("*.py")]
    uses, readers = {}, set()
    for path in paths:
        nodes = list(ast.walk(ast.parse((root / path).read_bytes())))
        conftests = {_module_of(folder / "conftest.py") for folder in path.parents}
        uses[_module_of(path)] = conftests.union(*map(_imported_by, nodes))
        if any(map(_names_a_page, nodes)) and root / path != Path(nginx_store.__file__):
            readers.add(_module_of(path))
    while further := {module for module, used in uses.items() if used & readers} - readers:
        readers |= further
    tests = [path for path in paths if path.match("test_*.py")]
    return sorted(path for path in tests if _module_of(path) in readers or str(path) in _READ_EVERY_FILE)


def _module_of(path):
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__")


def _imported_by(node):
    match node:
        case ast.Import(names):
            return [one.name for one in names]
        case ast.ImportFrom(module, names):
            return [module, *(f"{module}.{one.name}" for one in names)]
    return []


def _names_a_page(node):
    return isinstance(node, ast.Constant) and isinstance(node.value, str) and _NAME_OF_A_PAGE.fullmatch(node.value)


if __name__ == "__main__":
    sys.stdout.writelines(f"{path}\n" for path in page_readers(ROOT))
