"""The model proxy: it meters vendor-format requests from programs that AIP does not host (docs/guides/guard.md).

request     reads what bounds the cost of a request, and finds what has no bound
limits      the limit of the output that fits the budget
answer      reads usage and text from the bytes that pass
upstream    HTTP to a vendor, and the prices of its models
exchange    one request: reserve, send, pass the answer on, settle
"""
