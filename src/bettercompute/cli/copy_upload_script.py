"""The shell script that receives a copy on the node.

It fills a scratch folder, verifies the checksums, checks every target, and only then changes anything. The result
must match that of scp, which creates new files in their final folder and overwrites existing files in place. A rename
is atomic, so the script prefers it wherever it can verify that owner, mode and other attributes end up the same.
BusyBox cannot read ACLs or extended attributes, so with BusyBox the script always writes files as scp does.

`_RECEIVE` answers the requests of `copy_upload` and fills the scratch folder. Each large file arrives as a *part* in
`parts/`, which survives a lost connection, and everything else arrives in `data/` as a tar archive. `_ADOPT` moves the
complete parts into `data/`, `_PLACE` moves `data/` to the target, and `_STAMP` sets modes and times for `cp -p`.
"""

from __future__ import annotations

import shlex
from typing import Final

from bettercompute.cli.copy_checksums import CHECKSUM_FUNCTIONS
from bettercompute.cli.copy_resuming import KEPT_MINUTES, PARTIAL_PREFIX

__all__ = ["EXIT_SOME_FAILED", "EXIT_UNCHANGED", "SCRIPT"]

EXIT_UNCHANGED: Final = 1
EXIT_SOME_FAILED: Final = 3
"""The script has named the files that failed, and copied all others."""

# `$cure` is the hint that is appended to a permission error.
_SHARED: Final = r"""
fail() { printf "error: %s\n" "$*" >&2; exit 1; }
[ "$(id -u)" = 0 ] && cure= || cure=": try --root"
"""

# Set $old to the final path on the node of $1, which is a path in the upload. $folder is the target folder. If a single
# source is copied under another name, $name is that name, and replaces the first component of $1.
_TARGET_OF: Final = r"""
target_of() { case $name:$1 in :*) old=$folder$1 ;; */*) old=$folder$name/${1#*/} ;; *) old=$folder$name ;; esac; }
"""

# The loop of `_ADOPT` and `_STAMP`. Their arguments are records of the form "MODE WORD PATH".
# WORD is the name of the part for `_ADOPT`, and the modification time for `_STAMP`.
_EACH_RECORD: Final = r"""
for record; do
  mode=${record%% *} record=${record#* }
  apply "${record%% *}" "${record#* }" || code=1
done
exit ${code:-0}
"""
_ADOPT: Final = r"""
apply() { chmod -- "$mode" "parts/$1" && mv -f -- "parts/$1" "data/$2"; }
"""
_STAMP: Final = r"""
folder=$1 name=$2
shift 2
apply() {
  target_of "$2"
  if [ "$mode" = link ]; then touch -h -d "@$1" -- "$old"; return; fi
  chmod -- "$mode" "$old" && touch -c -d "@$1" -- "$old"
}
"""

# $1 is the scratch folder, $2 the folder that holds it, $3 the new name of a single source, and $4 `_STAMP`.
# `check` first refuses any target that cannot be written, and `place` then moves each file. Its variables:
#   $near    a temporary folder next to the current target
#   $masked  the umask, as an argument for chmod
#   $usual   what the target folder gives to new files (see `inheritance`); empty if a rename may give another result
#   $known   the folder whose `inheritance` is cached in $inherited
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
# Whether $1 is another user's entry in a folder like /tmp. Linux would neither follow nor open it for scp
# (fs.protected_symlinks, fs.protected_regular), but readlink and a rename escape these checks.
is_planted() {
  [ -k "${1%/*}/" ] && owner=$(stat -c %u -- "$1" 2>/dev/null) && [ "$owner" != "$(id -u)" ] || return
  case $(stat -c "%u %A" -- "${1%/*}/") in "$owner "*) return 1 ;; *w?) ;; *) return 1 ;; esac
}
# Set $real to the path that $1 replaces: a link replaces a link, and all else goes where the link $2 leads.
follow() {
  real=$2
  ! is_planted "$2" || return
  if [ -L "$2" ] && [ ! -L "$1" ]; then
    # The slash keeps line breaks at the end of the name.
    real=$(readlink -f -- "$2" && echo /) || return
    real=${real%?/}
    ! is_planted "$real"
  fi
}

check() {
  if is_folder "$1" && [ -d "$2" ]; then each check "$1" "$2/"; return; fi
  follow "$1" "$2" || {
    ! is_planted "$real" || fail "$real is another user's, in a folder that all may write: remove it, or copy elsewhere"
    fail "the link $2 is broken"
  }
  if [ -e "$real" ] && [ ! -L "$real" ]; then
    # Another node that shares this disk may have made the folder since.
    if is_folder "$1" && [ -d "$real" ]; then each check "$1" "$2/"; return; fi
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
  # Without -T, mv moves into a folder or a link to one. Older versions of BusyBox lack it.
  mv -fT -- "$1" "$2" 2>/dev/null && return
  if [ -d "$2" ]; then [ -L "$2" ] && [ -L "$1" ] && rm -f -- "$2" || return; fi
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
  # Another node that shares this disk has just made the folder.
  elif is_folder "$1" && [ -d "$2" ]; then forget_near; each place "$1" "$2/"
  else failed=yes; printf "error: %s could not be written\n" "$2" >&2
  fi
  forget_near
}

each check "$scratch/data" "$folder" "$name"
each place "$scratch/data" "$folder" "$name"
# After a failure, a file with its old content would get the new time.
if [ -z "$failed" ] && [ -f "$scratch/stamps" ]; then
  xargs -0 -r sh -c "$4" "$0" "$folder" "$name" < "$scratch/stamps" || exit 3
fi
[ -n "$failed" ] || exit 0
[ -n "$changed" ] && exit 3 || exit 1
"""

# $1 is the target; $2 is not empty if it must be a directory. $3 is a hash of the sources' names, if any is large.
_RECEIVE: Final = r"""
target=$1 several=$2 key=$3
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

# Make or find the scratch folder of these sources, and lock it. NFS locks a folder only for one host.
claim() {
  [ -n "$key" ] && command -v flock >/dev/null || return
  scratch=$folder$prefix$(echo "$key $(uname -n) $(id -u) $name" | sha256sum | cut -c 1-16)
  for attempt in 1 2 3; do
    mkdir -m 700 -- "$scratch" 2>/dev/null
    is_ours "$scratch" && command exec 9< "$scratch" || { rmdir -- "$scratch" 2>/dev/null; return 1; }
    flock -n 9 || { echo "waiting for another copy of the same files into $folder" >&2; flock 9; } ||
      { rmdir -- "$scratch"; return 1; }
    # The copy that held the lock may have removed the folder.
    [ "$scratch" -ef /proc/self/fd/9 ] && touch -- "$scratch" && return
  done
  return 1
}
# One look, since another user could swap the entry between two. Nobody else may write into the folder.
is_ours() { case $(stat -c '%u %A' -- "$1" 2>/dev/null) in "$(id -u) d"????-??-?) ;; *) return 1 ;; esac; }
claim || scratch=$(mktemp -d "$folder${prefix}XXXXXX" 2>&1) || {
  case $folder in /*) ;; *) folder=${PWD%/}/${folder#./} ;; esac
  fail "user $(id -un) cannot write into $folder (${scratch##*: })$cure"
}
keep_only_parts() { for entry in data names large stamps sum; do rm -rf -- "$scratch/$entry"; done; }
trap 'keep_only_parts; rmdir -- "$scratch/parts" "$scratch" 2>/dev/null' EXIT
# PIPE: once bcd is gone, the first message would end this shell before it has cleaned up.
trap 'exit 1' HUP INT TERM PIPE
keep_only_parts
# A scratch folder may have arrived inside an earlier copy, with links that lead anywhere.
for entry in "$scratch/parts" "$scratch/parts"/*; do [ ! -L "$entry" ] || rm -f -- "$entry" || exit; done
mkdir -p -- "$scratch/parts" "$scratch/data" || fail "the copy could not be stored; nothing has changed in $folder"
for other in "$folder$prefix"*; do
  is_ours "$other" && [ -z "$(find "$other" -mmin "-$kept_minutes" 2>&1 | head -n 1)" ] && rm -rf -- "$other"
done

incomplete() { fail "the copy is incomplete; nothing has changed in $folder"; }
size_of() { [ -f "$1" ] && [ -r "$1" ] && stat -L -c %s -- "$1" || echo 0; }
# Pass on $1 bytes in blocks of $2. Unlike head, dd reads no more than it is asked for.
pass() {
  dd bs=$2 count=$(($1 / $2)) iflag=fullblock && { [ $(($1 % $2)) = 0 ] || dd bs=$(($1 % $2)) count=1 iflag=fullblock; }
}
# Append to $part the data after each line "OFFSET LENGTH", and then print that line. The gaps become holes.
extents() {
  while read -r offset length && truncate -s "$offset" -- "$part"; do
    [ "$length" != 0 ] || { echo "$offset 0"; return; }
    said=$(pass "$length" 262144 2>&1 >> "$part") || { printf '%s\n' "$said" | grep -v '^[0-9]' >&2; return 1; }
    echo "$offset $length"
  done
}
# Print each such line with its data, while the next extent arrives. The small writes of tee would cost twice as much.
read_back() {
  while read -r offset length && echo "$offset $length" && [ "$length" != 0 ]; do
    { dd bs=1 skip="$offset" count=0 && pass "$length" 65536; } < "$part" 2>/dev/null
  done
}
while read -r verb number part path || incomplete; [ "$verb" != archive ]; do
  part=$scratch/parts/${part##*/} path=$(printf '%b/' "$path")
  target_of "${path%/}"
  case $verb in
    agree) agree ;;
    sizes) echo "$(size_of "$old") $(size_of "$part")" ;;
    target) head -c "$number" -- "$old" | digest ;;
    part) head -c "$number" -- "$part" | digest ;;
    write)
      sum=$({ true >> "$part" && truncate -s "$number" -- "$part" && extents; } | read_back | $checksum)
      read -r expected || incomplete
      [ "${sum%% *}" = "$expected" ] || {
        # Parts must not keep a disk full.
        rm -rf -- "$scratch/parts"
        fail "$old could not be stored, or failed its checksum; nothing has changed in $folder"
      } ;;
  esac
done

# Files get their source's mode here, where nobody else can reach them. The umask applies when they are placed.
tar -xpmof - -C "$scratch" || fail "the copy could not be stored; nothing has changed in $folder"
[ -f "$scratch/sum" ] || incomplete
sum=$(cd "$scratch" && xargs -0 -r cat -- < names | sha256sum)
[ "${sum%% *}" = "$(cat "$scratch/sum")" ] || fail "the copy failed its checksum on the node and was removed"

# The rest runs to its end even if the tunnel is lost, after which bcd kills this session.
trap '' HUP INT TERM PIPE
(cd "$scratch" && xargs -0 -r sh -c "$adopt" "$0" < large) || incomplete
trap - EXIT
"""

# `_PLACE` runs in a session of its own where `setsid` exists, so that a lost tunnel cannot stop it halfway.
SCRIPT: Final = f"""\
prefix={PARTIAL_PREFIX} kept_minutes={KEPT_MINUTES} adopt={shlex.quote(_ADOPT + _EACH_RECORD)}
stamp={shlex.quote(_TARGET_OF + _STAMP + _EACH_RECORD)}{_SHARED}{CHECKSUM_FUNCTIONS}{_TARGET_OF}{_RECEIVE}\
$(command -v setsid) sh -c {shlex.quote(_SHARED + _PLACE)} "$0" "$scratch" "$folder" "$name" "$stamp"
exit $?
"""
