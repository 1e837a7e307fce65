"""A stand-in for a language model, so that the tutorial needs no key:  python model.py [PORT]

It speaks OpenAI's chat completions on this machine and follows three rules:

1. It calls each offered tool whose name is a word of the last prompt, one after the other, in the prompt's order.
2. The prompt's numbers fill a tool's numeric parameters, and its ids (capitals and digits, such as A17) the others.
   Texts between backticks come first: one for each tool, as its first parameter.
3. It then answers with the tools' results.
"""

import argparse
import json
import re
import uuid
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Json = dict[str, Any]

PORT = 8765
BYTES_PER_TOKEN = 4


def reply(request: Json) -> Json:
    """The next message of the conversation."""
    messages = request["messages"]
    asked = max(n for n, message in enumerate(messages) if message["role"] == "user")
    texts = re.findall(r"`([^`]*)`", messages[asked]["content"])
    prompt = re.sub(r"`[^`]*`", "", messages[asked]["content"])
    results = [message["content"] for message in messages[asked:] if message["role"] == "tool"]
    tools = {one["function"]["name"]: one["function"] for one in request.get("tools", [])}
    wanted = [tools[word] for word in dict.fromkeys(re.findall(r"\w+", prompt.lower())) if word in tools]
    if len(results) < len(wanted):
        tool = wanted[len(results)]
        quoted = dict(zip(tool["parameters"].get("properties", {}), texts[len(results) :][:1], strict=False))
        return call(tool["name"], quoted or arguments(tool["parameters"], prompt))
    if results:
        return {"content": f"Result: {'; '.join(results)}."}
    return {"content": f"I am a stand-in. Name one of my tools: {', '.join(tools)}."}


def arguments(schema: Json, prompt: str) -> Json:
    numbers = map(json.loads, re.findall(r"(?<![\w.])(?:0|[1-9][0-9]*)(?:\.[0-9]+)?\b", prompt))
    ids = iter(re.findall(r"\b[A-Z]+[0-9]+\b", prompt))
    found = {
        name: next(numbers if kind.get("type") in ("integer", "number") else ids, None)
        for name, kind in schema.get("properties", {}).items()
    }
    return {name: value for name, value in found.items() if value is not None}


def call(tool: str, arguments: Json) -> Json:
    function = {"name": tool, "arguments": json.dumps(arguments)}
    return {"tool_calls": [{"index": 0, "id": uuid.uuid4().hex, "type": "function", "function": function}]}


def server(port: int, reply: Callable[[Json], Json]) -> ThreadingHTTPServer:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            request = json.loads(body)
            message = {"role": "assistant", "content": "", **reply(request)}
            streams = request.get("stream")
            choice = {
                "index": 0,
                "delta" if streams else "message": message,
                "finish_reason": "tool_calls" if "tool_calls" in message else "stop",
            }
            read, written = len(body) // BYTES_PER_TOKEN, len(json.dumps(message)) // BYTES_PER_TOKEN
            usage = {"prompt_tokens": read, "completion_tokens": written, "total_tokens": read + written}
            answer = json.dumps({"model": request["model"], "choices": [choice], "usage": usage})
            data = (f"data: {answer}\n\ndata: [DONE]\n\n" if streams else answer).encode()
            self.send_response(200)
            self.send_header("content-type", "text/event-stream" if streams else "application/json")
            self.send_header("content-length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

    return ThreadingHTTPServer(("127.0.0.1", port), Handler)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("port", metavar="PORT", type=int, nargs="?", default=PORT, help=f"default: {PORT}")
    with server(parser.parse_args().port, reply) as serving:
        print(f"listening at http://127.0.0.1:{serving.server_port}/v1", flush=True)
        serving.serve_forever()
