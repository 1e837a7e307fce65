"""Conformance suites by the authors of protocols; each module runs one."""
