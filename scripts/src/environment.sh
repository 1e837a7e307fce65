# Sourced by the other scripts: makes the project's own environment from the locked, hashed set, once.
#   print_help "$@"                  for a script without options of its own: --help prints the comment at its top and ends it
#   use_environment runtime|dev      leaves $PYTHON pointing at the environment's interpreter
# uv installs it where it is on the PATH, else pip. It is rebuilt when the lock file changes or its interpreter is gone.
# Two starts at once wait for each other.

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)

print_help() {
  case ${1:-} in -h | --help) sed -n '2,${/^#/!q;s/^# \{0,1\}//p;}' "$0"; exit ;; esac
}

find_python() {
  local name
  for name in ${AIP_PYTHON:-} python3 python3.14; do
    if command -v "$name" >/dev/null 2>&1 &&
       "$name" -c 'import sys; sys.exit(sys.version_info[:2] != (3, 14))' 2>/dev/null; then
      command -v "$name"; return
    fi
  done
  # uv also knows the interpreters that it has installed itself.
  if has_uv && uv python find --system --no-project 3.14 2>/dev/null; then return; fi
  echo "aip: needs Python 3.14 on the PATH (or AIP_PYTHON=/path/to/python)" >&2
  return 1
}

has_uv() { command -v uv >/dev/null 2>&1; }

# Shortens pip's report to a line for each tenth package of the lock file $1. Its warnings and errors go to stderr, and stay whole.
show_progress() {
  local line count=0 total
  total=$(grep -c '^[[:alnum:]]' "$1")
  while IFS= read -r line; do
    case $line in
      Collecting\ * | Processing\ *) if [ $((++count % 10)) = 0 ]; then echo "aip: fetching package $count of at most $total"; fi ;;
      Installing\ collected*) echo "aip: installing and compiling the packages, which is the longer step" ;;
    esac
  done >&2
}

# install_with_uv|install_with_pip BASE PLACE LOCK: a new environment with exactly the locked wheels.
install_with_uv() {
  # Not `uv venv`, whose start-up hook belongs to no package. Copies: an edit in the environment must not reach uv's cache.
  "$1" -m venv --clear --without-pip "$2" &&
    uv pip install --directory "$root" --python "$(cd "$2" && pwd)/bin/python" --link-mode copy --compile-bytecode \
      --require-hashes --no-deps --only-binary :all: -r "$3" >&2
}

install_with_pip() {
  if ! "$1" -m venv --clear "$2"; then
    echo "aip: this Python has no working 'venv' module (on Debian: apt install python3-venv)" >&2; exit 1
  fi
  # What the interpreter bundles differs between distributors, also under one version: the locked pip replaces that one.
  "$2/bin/python" -u -m pip install --progress-bar off --disable-pip-version-check --require-hashes --no-deps --only-binary :all: \
    --force-reinstall -r "$3" | show_progress "$3"
  return "${PIPESTATUS[0]}"
}

install_locked() {
  if has_uv; then
    install_with_uv "$@" && return
    echo "aip: uv failed (see above); trying pip, which has its own settings for indexes and proxies" >&2
  fi
  install_with_pip "$@"
}

use_environment() {
  local kind=$1 place lock stamp
  place=${AIP_VENV:-$root/.venv}
  # The tests have their own, so that their packages do not change what `scripts/aip` finds. What they start uses it too.
  if [ "$kind" = dev ]; then export AIP_VENV=${AIP_VENV:-$root/.venv-dev}; place=$AIP_VENV; fi
  lock=$root/configs/locks/$kind.txt
  PYTHON=$place/bin/python
  stamp=$place/.locked-$kind
  if [ -x "$PYTHON" ] && [ -f "$stamp" ] && cmp -s "$lock" "$stamp"; then return; fi
  if [ -f "$root/aip/actors" ]; then
    echo "aip: this checkout has no symbolic links: install it as a package, or clone it with 'git clone -c core.symlinks=true'" >&2; exit 1
  fi
  mkdir -p "$place"
  # shellcheck disable=SC2094 # The lock file is opened only to be locked, so writing to it inside is safe.
  (
    if command -v flock >/dev/null 2>&1; then flock 9; fi
    if [ -x "$PYTHON" ] && [ -f "$stamp" ] && cmp -s "$lock" "$stamp"; then exit 0; fi
    # The lock file says "ours" from the first attempt on, so that one that was interrupted can be taken up again.
    if [ -n "$(ls -A "$place")" ] && [ ! -s "$place.lock" ] && ! ls "$place"/.locked-* >/dev/null 2>&1; then
      echo "aip: $place exists and was not made by this script: move it away, or set AIP_VENV=/another/place" >&2; exit 1
    fi
    base=$(find_python) || exit 1
    echo ours >"$place.lock"
    echo "aip: making the environment in ${place#"$PWD"/} (once; several minutes with pip, less with uv)" >&2
    if ! install_locked "$base" "$place" "$lock"; then
      echo "aip: the locked packages could not be installed (see above); nothing was changed outside $place" >&2
      echo "aip: they need Linux with glibc 2.34 or later (x86-64 or ARM), or macOS 15 or later on Apple silicon" >&2; exit 1
    fi
    site=$("$PYTHON" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
    printf '%s\n' "$root" >"$site/aip-checkout.pth"
    cp "$root/configs/locks/runtime.txt" "$place/.locked-runtime"
    cp "$lock" "$stamp"
  ) 9>>"$place.lock" || exit 7
}
