# Sourced by .ci/run and .ci/nightly: installs the programs that tests and checks need, and chooses the Python.

# The tests start their own servers, and need no service. Where CI is true, `scripts/test` fails without these programs.
packages=()
{ command -v initdb || compgen -G '/usr/lib/postgresql/*/bin/initdb'; } >/dev/null || packages+=(postgresql)
PATH=$PATH:/usr/sbin command -v pgbouncer >/dev/null || packages+=(pgbouncer)
{ command -v chromium || command -v google-chrome; } >/dev/null || packages+=(chromium fonts-dejavu-core)
command -v shellcheck >/dev/null || packages+=(shellcheck)
if [ ${#packages[@]} -gt 0 ]; then
  apt=(env DEBIAN_FRONTEND=noninteractive apt-get -qq)
  if [ "$(id -u)" != 0 ]; then apt=(sudo -n "${apt[@]}"); fi
  if ! { "${apt[@]}" update && "${apt[@]}" install --no-install-recommends "${packages[@]}"; }; then
    echo "ci: these packages are missing, and installing them takes root and apt-get: ${packages[*]}" >&2
  fi
fi

# A Python that was compiled without optimisations, as pyenv's is by default, takes about 50 % longer to import AIP.
# Where micromamba is installed, conda-forge's build of the same Python version takes its place, unless AIP_PYTHON names one.
if [ -z "${AIP_PYTHON:-}" ] && command -v micromamba >/dev/null && version=$(python3 -c '
import sys, sysconfig
print("%d.%d" % sys.version_info[:2])
sys.exit("--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""))'); then
  optimised=${XDG_CACHE_HOME:-$HOME/.cache}/aip-python/$version
  if [ -x "$optimised/bin/python3" ] || micromamba create -q -y -p "$optimised" -c conda-forge "python=$version" >&2; then
    export AIP_PYTHON=$optimised/bin/python3
  else
    echo "ci: conda-forge's Python could not be installed (see above), so the tests use python3" >&2
  fi
fi
