"""The shop's agents. Each release replaces the value of `RELEASE`."""

import logging
import os
import socket
import struct
from dataclasses import dataclass

import aip

RELEASE = 0
BANK_ANSWERS_WITHIN_S = 5.0


@aip.capability(effect=True, approval=aip.Approval("role:approver", when="usd > 1000"))
def transfer(ledger: str, invoice: str, usd: int) -> str:
    """Pay an invoice back."""
    host, _, port = ledger.partition(":")
    with socket.create_connection((host, int(port)), BANK_ANSWERS_WITHIN_S) as bank:
        # Otherwise the kernel of a machine that was cut off could deliver the line after the manager has looked for it.
        bank.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        bank.sendall(f"{invoice}\n".encode())
        answer = bank.recv(100).decode().strip()
    logging.getLogger("shop").warning("the transfer of %s returns", invoice)
    return answer


class Support(aip.LLMAgent):
    """Refunds invoices."""

    model = "writer"
    instructions = "Transfer the amount of each invoice once."
    tools = (transfer,)
    max_output_tokens = 100


class Till(aip.Agent):
    """Counts, and says which process and release have done so."""

    @dataclass
    class State:
        count: int = 0

        def add(self) -> int:
            self.count += 1
            return self.count

    @aip.capability
    async def add(self, ctx: aip.Context) -> tuple[int, str, int]:
        return await ctx.update(Till.State.add), f"process {os.getpid()} on {socket.gethostname()}", RELEASE
