"""A2A, the Agent2Agent protocol, versions 1.0 and 0.3."""

import os

# AIP traces the calls. The SDK reads this when it is imported.
os.environ.setdefault("OTEL_INSTRUMENTATION_A2A_SDK_ENABLED", "false")
