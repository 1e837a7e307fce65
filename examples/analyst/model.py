"""A stand-in for a language model, so that the example needs no key:  python model.py [PORT]

Whatever it is asked, it writes totals.py into the workspace, runs it on the last attached workbook, and shares the chart.
"""

import json
import re
import runpy
import shlex
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import unquote

HERE = Path(__file__).parent
PORT = 8766
tutorial = runpy.run_path(str(HERE.parent / "tutorial" / "model.py"))
call: Callable[..., dict[str, Any]] = tutorial["call"]
server = tutorial["server"]


def reply(request: dict[str, Any]) -> dict[str, Any]:
    """The next message of the conversation."""
    messages = request["messages"]
    prompts = {n: str(one["content"]) for n, one in enumerate(messages) if one["role"] == "user"}
    workbooks = re.findall(r"aip-file:\w+/([\w.~%-]+\.xlsx)", " ".join(prompts.values()))
    if not workbooks:
        return {"content": "I am a stand-in. Attach a workbook (.xlsx), and I will total it."}
    match [one["content"] for one in messages[max(prompts) :] if one["role"] == "tool"]:
        case []:
            return call("write", {"path": "totals.py", "text": (HERE / "totals.py").read_text()})
        case [_]:
            path = shlex.quote(f"/attachments/{unquote(workbooks[-1])}")
            return call("run", {"command": f"python totals.py {path}"})
        case [_, ran] if ran.startswith("{") and json.loads(ran)["exit_code"] == 0:
            return call("share", {"path": "chart.png"})
        case [_, ran, _]:
            return {"content": json.loads(ran)["output"].splitlines()[-1]}
        case results:
            return {"content": f"The script has failed:\n\n```\n{results[-1]}\n```"}


if __name__ == "__main__":
    with server(int(sys.argv[1]) if sys.argv[1:] else PORT, reply) as serving:
        print(f"listening at http://127.0.0.1:{serving.server_port}/v1", flush=True)
        serving.serve_forever()
