# Sourced by .ci/run and .ci/nightly: chooses the interpreter from which a new environment is made, unless AIP_PYTHON names one.
# A Python that was compiled without optimisations, as pyenv's is by default, takes about 50 % longer to import AIP.
# Where micromamba is installed, conda-forge's build of the same Python version takes its place.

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
