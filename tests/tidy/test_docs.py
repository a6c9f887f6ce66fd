"""The documentation: pages are what the code says, and links lead somewhere."""

import re
import subprocess
from pathlib import Path

import pytest
from docs import generate
from docs.generators import references, results
from docs.generators.markdown import anchors, headings

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PAGES = sorted(
    [
        *DOCS.rglob("*.md"),
        *(ROOT / name for name in ("README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md", "bench/README.md")),
    ],
)
# Where references may stand. Generated code repeats the comments of proto/.
REFERRING = ("src", "tests", "proto", "docs", "bench", "packaging")
TEXT = {".py", ".proto", ".sql", ".toml", ".md", ".service", ".js", ".sh", ".yml"}
LINK = re.compile(r"(?<!`)\[[^\]]*\]\(([^)\s]+)\)")
FENCED = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)
PROSE_WITHOUT_A_PAGE = re.compile(r"\b(?:Sessions|Protocol|Delivery|Gateway|Journal) page\b")


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


def texts() -> list[Path]:
    found = [path for folder in REFERRING for path in (ROOT / folder).rglob("*") if path.suffix in TEXT]
    return [
        path
        for path in sorted(
            [*found, ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "Makefile", ROOT / "pyproject.toml"]
        )
        if not {"gen", "terminal"} & set(path.parts) and path.is_file() and path != Path(__file__)
    ]


def test_generated_pages_are_what_the_code_says():
    wrong = [name for name, text in generate.render().items() if not _same(DOCS / name, text)]
    assert wrong == [], "run `make docs`"
    assert generate.stale() == [], "run `make docs`"


def _same(path: Path, text: str) -> bool:
    return path.is_file() and path.read_text(encoding="utf-8") == text


def test_every_reference_to_a_heading_leads_to_one():
    known = {path.relative_to(DOCS).as_posix(): set(headings(path.read_text("utf-8"))) for path in DOCS.rglob("*.md")}
    wrong = [
        f'{relative(path)}: docs/{reference.page}, "{reference.heading}"'
        for path in texts()
        for reference in references.pages(path.read_text(encoding="utf-8"))
        if reference.page not in known or (reference.heading and reference.heading not in known[reference.page])
    ]
    assert wrong == []


def test_pages_are_referred_to_by_their_names():
    wrong = [
        f"{relative(path)}: {match[0]}"
        for path in texts()
        for match in PROSE_WITHOUT_A_PAGE.finditer(references.joined(path.read_text(encoding="utf-8")))
    ]
    assert wrong == [], 'write docs/internals/sessions.md, "Heading"'


@pytest.mark.parametrize("path", PAGES, ids=relative)
def test_links_lead_somewhere(path):
    wrong = []
    for target in LINK.findall(FENCED.sub("", path.read_text(encoding="utf-8"))):
        if target.startswith(("https://", "http://", "mailto:")):
            continue
        name, _, fragment = target.partition("#")
        file = (path.parent / name).resolve() if name else path
        if not file.exists() or (fragment and fragment not in anchors(file.read_text(encoding="utf-8"))):
            wrong.append(target)
    assert wrong == []


def test_every_page_is_reached_from_the_readme():
    reached: set[Path] = set()
    waiting = [ROOT / "README.md"]
    while waiting:
        page = waiting.pop()
        if page in reached or page.suffix != ".md" or not page.is_file():
            continue
        reached.add(page)
        links = LINK.findall(page.read_text(encoding="utf-8"))
        waiting += [(page.parent / link.partition("#")[0]).resolve() for link in links if "://" not in link]
    assert [relative(page) for page in PAGES if page not in reached] == []


def test_the_index_lists_every_page():
    listed = LINK.findall((DOCS / "index.md").read_text(encoding="utf-8").partition("\n## Start\n")[2])
    assert {str(path.relative_to(DOCS)) for path in DOCS.glob("*/*.md")} <= set(listed)
    assert [path.name for path in DOCS.glob("*.md")] == ["index.md"]


def test_the_customers_guide_links_to_no_page_for_operators():
    pages = list((DOCS / "guide").glob("*.md"))
    links = {link for page in pages for link in LINK.findall(page.read_text(encoding="utf-8"))}
    assert {link for link in links if link.startswith("../")} == {"../pictures/portal.png"}


def test_each_table_of_results_is_on_one_page_which_is_kept_current():
    marks = [(mark[2], page) for page in PAGES for mark in results.MARKED_TABLE.finditer(page.read_text("utf-8"))]
    assert sorted(name for name, _ in marks) == sorted(results.read(ROOT))
    assert {page for _, page in marks} == {(DOCS / name).resolve() for name in generate.WITH_FIGURES}


@pytest.mark.parametrize("page", [ROOT / "README.md", DOCS / "reference/benchmarks.md"], ids=relative)
def test_a_new_result_replaces_the_old_one_and_nothing_else(page):
    text, measured = page.read_text("utf-8"), results.read(ROOT)
    figures = measured["migration"]["figures"]
    old, figures["pause"] = figures["pause"], "12,345 ms"
    filled = results.fill(text, measured)
    assert filled.count("12,345 ms") == 1
    assert filled.replace("12,345 ms", old) == text


@pytest.mark.long
def test_the_site_is_built_without_a_broken_link_and_has_a_search():
    subprocess.run(["make", "--silent", "site"], cwd=ROOT, check=True)
    assert "vms/networks" in (ROOT / "build/html/searchindex.js").read_text(encoding="utf-8")
    scorer = (DOCS / "search_scorer.js").read_text(encoding="utf-8")
    assert scorer in (ROOT / "build/html/_static/language_data.js").read_text(encoding="utf-8")
    assert "install/upgrades.html" in (ROOT / "build/html/upgrades.html").read_text(encoding="utf-8")
