"""Man pages and shell completion for the packages, from the reference of the commands."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator

from bettercompute import __version__
from docs.generators import command_line

__all__ = ["bash_completion", "man_page", "zsh_completion"]

# The words are listed, not asked of the program, so that a key press starts no Python.
_BASH = """\
_{function}() {{
  local command={program} word words
  for word in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}" ""; do
    case $command in
{cases}
    esac
    [[ $word == -- ]] && return
    [[ $word != -* && " $words " == *" $word "* ]] && command+=" $word"
  done
  word=${{COMP_WORDS[COMP_CWORD]}}
  [[ $word == -* || $words != -* ]] && mapfile -t COMPREPLY < <(compgen -W "$words" -- "$word")
}}
complete -o default -F _{function} {program}
"""
_ZSH = """\
#compdef {program}
local command={program} word choices
for word in "${{(@)words[2,CURRENT-1]}}" ""; do
  case $command in
{cases}
  esac
  [[ $word != -* && " $choices " == *" $word "* ]] && command+=" $word"
done
if [[ $PREFIX == -* || $choices != -* ]]; then compadd -- ${{=choices}}; else _files; fi
"""


def man_page(program: str, *, summary: str) -> str:
    """Return the page in section 1 with every command of a program."""
    lines = [f'.TH {program.upper()} 1 "" "better-compute {__version__}"', ".nh", ".ad l"]
    lines += [".SH NAME", f"{program} \\- {summary}", ".SH SYNOPSIS", f"\\fB{program}\\fR COMMAND [OPTIONS]"]
    lines += [".SH DESCRIPTION", *_roff(command_line.INTRODUCTION.partition("\n\n")[2])]
    if program != "bcd":
        lines.append(".SH OPTIONS OF SEVERAL COMMANDS")
        for name, meaning in command_line.SHARED.items():
            lines += [".TP", _inline(f"`{name}`"), _inline(meaning)]
    lines.append(".SH COMMANDS")
    for command, text in _sections(program).items():
        lines += [f".SS {_inline(command)}", *_roff(text)]
    lines += [".SH FILES", _inline(f"/etc/{program}/config.toml, /etc/{program}/environment, /var/lib/{program}")]
    return "\n".join(lines) + "\n"


def bash_completion(program: str) -> str:
    """Return a script for bash that completes commands and options, and otherwise files."""
    return _BASH.format(program=program, function=program.replace("-", "_"), cases=_cases(program, variable="words"))


def zsh_completion(program: str) -> str:
    """Return the same for zsh."""
    return _ZSH.format(program=program, cases=_cases(program, variable="choices"))


def _sections(program: str) -> dict[str, str]:
    found = re.findall(rf"^### ({program} .+?)\n(.*?)(?=^##|\Z)", command_line.page(), re.MULTILINE | re.DOTALL)
    return dict(found)


def _cases(program: str, *, variable: str) -> str:
    following: defaultdict[str, dict[str, None]] = defaultdict(dict)
    for command, text in _sections(program).items():
        words = command.split()
        for end in range(1, len(words)):
            following[" ".join(words[:end])][words[end]] = None
        names = " ".join(re.findall(r"^(?:\| `.*? \||Also `.*)", text, re.MULTILINE))
        following[command] = dict.fromkeys(re.findall(r"`(--[\w-]+)`", names))
    following[program]["--version"] = None
    return "\n".join(
        f"      '{path}') {variable}='{' '.join([*words, '--help'])}' ;;" for path, words in following.items()
    )


def _roff(markdown: str) -> Iterator[str]:
    """Translate the paragraphs, fenced blocks and tables that the reference uses."""
    for number, part in enumerate(re.split(r"^```.*$", markdown, flags=re.MULTILINE)):
        if number % 2:
            yield from (".PP", ".RS 4", ".nf", *map(_escaped, part.strip("\n").splitlines()), ".fi", ".RE")
            continue
        for paragraph in filter(None, part.strip().split("\n\n")):
            if not paragraph.startswith("|"):
                yield from (".PP", *(_inline(line.strip()) for line in paragraph.splitlines()))
                continue
            for row in paragraph.splitlines()[2:]:
                name, meaning, *default = (
                    cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", row)[1:-1]
                )
                notes = ["Required." if value == "required" else f"Default: {value}." for value in default if value]
                yield from (".TP", _inline(name), _inline(" ".join([meaning, *notes])))


def _inline(text: str) -> str:
    return re.sub(r"`(.*?)`", r"\\fB\1\\fR", _escaped(text))


def _escaped(line: str) -> str:
    # Without `\&`, a line that begins with a dot or an apostrophe is a request.
    return "\\&" + line.replace("\\", "\\e").replace("-", "\\-").replace("'", "\\(aq")
