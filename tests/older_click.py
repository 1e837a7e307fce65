"""Makes the test runner of click 8.1, which `scripts/installs` tries, capture stderr as later versions do."""

import sys
from contextlib import contextmanager
from functools import partialmethod

from click.testing import CliRunner, Result

_isolation = CliRunner.isolation


@contextmanager
def _flushing_isolation(runner, *given, **options):
    with _isolation(runner, *given, **options) as streams:
        sys.stderr.reconfigure(write_through=True)
        yield streams


CliRunner.__init__ = partialmethod(CliRunner.__init__, mix_stderr=False)
CliRunner.isolation = _flushing_isolation
Result.output = property(lambda result: result.stdout + result.stderr)
