"""Routes requests in the model vendors' formats to the plan's models. Begin with `vendor_sdk_hooks.py`."""
