"""The model proxy: it meters vendor-format requests from programs that AIP does not host (docs/guides/guard.md).

request     bounds the cost of a request, and detects the parts whose cost is unbounded
limits      chooses an output limit that fits the budget
answer      reads usage and text from the response as it is relayed
upstream    HTTP to a vendor, and the prices of its models
exchange    one request: reserve, send, pass the answer on, settle
"""
