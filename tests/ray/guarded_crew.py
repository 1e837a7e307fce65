"""An agent of OpenAI's Agents SDK with an MCP server. It knows nothing of AIP but the words before the server's command."""

import asyncio
import sys

from agents import Agent, Runner
from agents.mcp import MCPServerStdio


async def main() -> None:
    server = {"command": sys.argv[1], "args": sys.argv[2:]}
    async with MCPServerStdio(server, client_session_timeout_seconds=120) as clock:
        agent = Agent(name="clerk", model="gpt-4o-mini", mcp_servers=[clock])
        print((await Runner.run(agent, "What time is it?")).final_output)
        streamed = Runner.run_streamed(agent, "And now?")
        async for _ in streamed.stream_events():
            pass
        print(streamed.final_output)


asyncio.run(main())
