"""The protocols that the gateway serves beside `/v1`. Begin with `mount.py`; `protocols.py` lists them."""
