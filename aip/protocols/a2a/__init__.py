"""A2A, the Agent2Agent protocol, versions 1.0 and 0.3."""

import os

# AIP traces the calls itself, so turn off the SDK's tracing. The SDK reads this variable on import.
os.environ.setdefault("OTEL_INSTRUMENTATION_A2A_SDK_ENABLED", "false")
