"""Import this module to install the framework hooks early, if an application builds its tools before `aip.embed`."""

from ..runtime.turns.frameworks import watch_imports

watch_imports()
