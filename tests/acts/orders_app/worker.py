"""Embeds the platform until its input ends."""

import logging
import sys

import aip

logging.basicConfig(level=logging.WARNING)
with aip.embed("shop.yaml"):
    print("ready", flush=True)
    sys.stdin.read()
