"""The model proxy: it meters vendor-format requests from programs that AIP does not host (docs/guides/guard.md).

request     bounds the cost of a request, and detects the parts whose cost is unbounded
upstream    HTTP to a vendor, and the prices of its models
exchange    one request: reserve, send, pass the answer on, settle
"""
