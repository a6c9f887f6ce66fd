"""The shell script that receives a copy on the node.

It unpacks into a scratch folder, verifies the checksum, checks every target, and only then changes anything. The result
is what scp leaves, which creates each file in its folder and writes into files that exist. A rename gives the same
result atomically, so it is used wherever the tools can show that nothing would differ. BusyBox cannot see access lists
or extended attributes, so there files are always written as scp writes them.
"""

from __future__ import annotations

import shlex
from typing import Final

__all__ = ["EXIT_SOME_FAILED", "EXIT_UNCHANGED", "SCRIPT"]

EXIT_UNCHANGED: Final = 1
EXIT_SOME_FAILED: Final = 3
"""The script has named the files that failed, and copied all others."""

_SHARED: Final = r"""
fail() { printf "error: %s\n" "$*" >&2; exit 1; }
[ "$(id -u)" = 0 ] && cure= || cure=": try --root"
"""

# $1 is the scratch folder, $2 the folder that holds it, and $3 the new name of a single source.
_PLACE: Final = r"""
scratch=$1 folder=$2 name=$3 near= changed= failed= known=
trap "rm -rf -- \"\$scratch\"" EXIT
case $(cp --version 2>&1) in *GNU*) gnu=yes ;; *) gnu= ;; esac
letters() { [ $(($1 & 4)) = 0 ] || printf r; [ $(($1 & 2)) = 0 ] || printf w; [ $(($1 & 1)) = 0 ] || printf x; }
mask=$(umask)
masked=u-$(letters $((mask >> 6))),g-$(letters $((mask >> 3))),o-$(letters $((mask)))

is_folder() { [ -d "$1" ] && [ ! -L "$1" ]; }
# Call $1 with each entry of the folder $2 and its target in $3, which is named $4 if that is given.
each() {
  for entry in "$2"/* "$2"/.[!.]* "$2"/..?*; do
    if [ -e "$entry" ] || [ -L "$entry" ]; then "$1" "$entry" "$3${4:-${entry##*/}}"; fi
  done
}
# Set $real to the path that $1 replaces: a link replaces a link, and all else goes where the link $2 leads.
follow() {
  real=$2
  if [ -L "$2" ] && [ ! -L "$1" ]; then
    # The slash keeps line breaks at the end of the name.
    real=$(readlink -f -- "$2" && echo /) || return
    real=${real%?/}
  fi
}

check() {
  if is_folder "$1" && [ -d "$2" ]; then each check "$1" "$2/"; return; fi
  follow "$1" "$2" || fail "the link $2 is broken"
  if [ -e "$real" ] && [ ! -L "$real" ]; then
    [ ! -d "$real" ] || fail "$real is a directory on the node"
    ! is_folder "$1" || fail "$real is not a directory on the node"
    [ -f "$real" ] || fail "$real is not a regular file on the node"
    if [ ! -w "$real" ]; then
      # Read-only files that are already right, such as the objects of git, need no change.
      [ ! -L "$1" ] && [ -r "$real" ] && [ "$(sha256sum < "$1")" = "$(sha256sum < "$real")" ] && rm -f -- "$1" ||
        fail "user $(id -un) may not write $real$cure"
      return
    fi
    [ -L "$1" ] || return 0
  fi
  [ -w "${real%/*}/" ] && [ -x "${real%/*}/" ] || fail "user $(id -un) cannot write into ${real%/*}/$cure"
}

# Print what the folder $1 gives to new files. Fails if that includes a group or may include an access list.
inheritance() {
  [ -n "$gnu" ] && [ ! -g "$1" ] || return
  case $(ls -ld -- "$1") in ??????????+*) return 1 ;; esac
  stat -c "%d %C" -- "$1" 2>/dev/null || :
}
usual=$(inheritance "$folder") device=$(stat -c %d -- "$scratch")

# Create $1 once more beside $2, as $near/new, so that the kernel applies what that folder gives to new files.
copy_near() { near=$(mktemp -d "${2%/*}/.better-compute.XXXXXX") && cp -RP -- "$1" "$near/new"; }

create() {
  if [ "$known" != "${2%/*}/" ]; then known=${2%/*}/; inherited=$(inheritance "$known"); fi
  if [ -n "$usual" ] && [ "$inherited" = "$usual" ]; then
    [ -L "$1" ] || chmod -R -- "$masked" "$1" || return
  else
    copy_near "$1" "$2" || return
    set -- "$near/new" "$2"
  fi
  # Without -T, mv follows a link to a folder. Older versions of BusyBox lack it.
  if [ -d "$2" ]; then mv -fT -- "$1" "$2" 2>/dev/null && return; rm -f -- "$2" || return; fi
  mv -f -- "$1" "$2"
}

# Rename $1 over the file $2, if it can have all that the old file has. Other hard links would keep the old content.
swap() {
  set -- "$1" "$2" $(stat -c "%h %d %u:%g %a" -- "$2")
  [ "$3" = 1 ] || return
  if [ "$4" != "$device" ]; then copy_near "$1" "$2" && set -- "$near/new" "$2" "$3" "$4" "$5" "$6" || return; fi
  [ -z "$gnu" ] || cp --attributes-only --preserve=mode,xattr -- "$2" "$1" || return
  # Like a write, chown removes file capabilities.
  chown -- "$5" "$1" || return
  case $gnu$6 in yes???) ;; *) chmod -- "$6" "$1" || return ;; esac
  mv -f -- "$1" "$2"
}

overwrite() {
  chmod -- u+r "$1" && size=$(stat -c %s -- "$2") && true >> "$2" || return
  # Grow the file first, so that a full disk is found while the old content is still there.
  tail -c "+$((size + 1))" -- "$1" >> "$2" || { truncate -s "$size" -- "$2" || damaged "$2"; return 1; }
  cat -- "$1" > "$2" || { damaged "$2"; return 1; }
}
damaged() { changed=yes; printf "error: %s is only partly written: copy it again\n" "$1" >&2; }

replace() {
  # A program that runs cannot be opened for writing.
  if [ -n "$gnu" ] || ! { true >> "$2"; } 2>/dev/null; then swap "$1" "$2" 2>/dev/null && return; fi
  forget_near
  overwrite "$1" "$2"
}
forget_near() { [ -z "$near" ] || rm -rf -- "$near"; near=; }

place() {
  if is_folder "$1" && [ -d "$2" ]; then each place "$1" "$2/"; return; fi
  if follow "$1" "$2" && if [ -f "$real" ] && [ ! -L "$1" ]; then replace "$1" "$real"; else create "$1" "$real"; fi
  then changed=yes
  else failed=yes; printf "error: %s could not be written\n" "$2" >&2
  fi
  forget_near
}

each check "$scratch/data" "$folder" "$name"
each place "$scratch/data" "$folder" "$name"
[ -n "$failed" ] || exit 0
[ -n "$changed" ] && exit 3 || exit 1
"""

# $1 is the target; $2 is not empty if it must be a directory.
_RECEIVE: Final = r"""
target=$1 several=$2
case $target in '') target=. ;; -*) target=./$target ;; esac
if [ -d "$target" ]; then
  folder=${target%/}/ name=
else
  [ -z "$several" ] || fail "$target is not a directory on the node"
  case $target in
    */) fail "there is no directory $target on the node" ;;
    */*) folder=${target%/*}/ name=${target##*/} ;;
    *) folder=./ name=$target ;;
  esac
  [ -d "$folder" ] || fail "there is no directory $folder on the node"
fi
scratch=$(mktemp -d "${folder}.better-compute.XXXXXX" 2>&1) || {
  case $folder in /*) ;; *) folder=${PWD%/}/${folder#./} ;; esac
  fail "user $(id -un) cannot write into $folder (${scratch##*: })$cure"
}
trap 'rm -rf -- "$scratch"' EXIT
# PIPE: once bcd is gone, the first message would end this shell before it has cleaned up.
trap 'exit 1' HUP INT TERM PIPE

# Files get their source's mode here, where nobody else can reach them. The umask applies when they are placed.
tar -xpmof - -C "$scratch" || fail "the copy could not be stored; nothing has changed in $folder"
[ -f "$scratch/sum" ] || fail "the copy is incomplete; nothing has changed in $folder"
sum=$(cd "$scratch" && xargs -0 -r cat -- < names | sha256sum)
[ "${sum%% *}" = "$(cat "$scratch/sum")" ] || fail "the copy failed its checksum on the node and was removed"

# The rest runs to its end even if the tunnel is lost, after which bcd kills this session.
trap '' HUP INT TERM PIPE
"""

SCRIPT: Final = f"""{_SHARED}{_RECEIVE}\
$(command -v setsid) sh -c {shlex.quote(_SHARED + _PLACE)} "$0" "$scratch" "$folder" "$name"
exit $?
"""
