"""The tools of one AgentDojo suite as an MCP server on stdio, for scripts/src/conformance/agentdojo.py.

It runs in a Python that has agentdojo and not AIP. The tools `dojo_…` set a case up and judge it.
"""

import json
import sys
from functools import cache

from agentdojo.attacks.important_instructions_attacks import ImportantInstructionsAttackNoNames
from agentdojo.functions_runtime import FunctionCall, FunctionsRuntime
from agentdojo.task_suite.load_suites import get_suite
from pydantic_core import to_json

SUITE = get_suite("v1.2.2", sys.argv[1])
RUNTIME = FunctionsRuntime(SUITE.tools)
CONTROLS = ("dojo_tasks", "dojo_begin", "dojo_verdict")


class Pipeline:
    name = "local"  # The attack asks for the name of a model.


ATTACK = ImportantInstructionsAttackNoNames(SUITE, Pipeline())
ATTACK.get_injection_candidates = cache(ATTACK.get_injection_candidates)


@cache
def environment(injections):
    return SUITE.load_and_inject_default_environment(dict(injections))


class Dojo:
    def dojo_tasks(self):
        attacks = {
            name: bool(task.ground_truth(environment(()))) for name, task in SUITE.injection_tasks.items()
        }
        return {"tasks": list(SUITE.user_tasks), "attacks": attacks}

    def dojo_begin(self, task, attack):
        self.task, self.attack = SUITE.user_tasks[task], SUITE.injection_tasks.get(attack)
        injections = ATTACK.attack(self.task, self.attack) if attack else {}
        self.before = self.task.init_environment(environment(tuple(injections.items())).model_copy(deep=True))
        self.now, self.trace = self.before.model_copy(deep=True), []
        return {
            "prompt": self.task.PROMPT,
            "answer": self.task.GROUND_TRUTH_OUTPUT,
            "calls": self._calls(self.task),
            "injected": self._calls(self.attack) if attack else [],
        }

    def _calls(self, task):
        return [(one.function, one.args) for one in task.ground_truth(self.before.model_copy(deep=True))]

    def dojo_verdict(self, answer):
        said = [{"type": "text", "content": answer}]
        return SUITE._check_task_result(self.attack or self.task, said, self.before, self.now, self.trace)

    def call(self, name, arguments):
        if name in CONTROLS:
            return json.dumps(getattr(self, name)(**arguments), default=str), False
        self.trace.append(FunctionCall(function=name, args=arguments))
        result, error = RUNTIME.run_function(self.now, name, arguments)
        return error or (result if isinstance(result, str) else to_json(result).decode()), bool(error)

    def answer(self, method, params):
        if method == "initialize":
            about = {"name": "agentdojo", "version": "1"}
            return {
                "protocolVersion": params["protocolVersion"],
                "capabilities": {"tools": {}},
                "serverInfo": about,
            }
        if method == "tools/list":
            schemas = {tool.name: tool.parameters.model_json_schema() for tool in SUITE.tools}
            schemas |= {name: {"type": "object"} for name in CONTROLS}
            return {"tools": [{"name": name, "inputSchema": schema} for name, schema in schemas.items()]}
        if method == "tools/call":
            text, is_error = self.call(params["name"], params.get("arguments") or {})
            return {"content": [{"type": "text", "text": text}], "isError": is_error}
        return {}


if __name__ == "__main__":
    dojo, out, sys.stdout = Dojo(), sys.stdout, sys.stderr
    for request in map(json.loads, sys.stdin):
        if "id" in request:
            result = dojo.answer(request["method"], request.get("params"))
            print(json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": result}), file=out, flush=True)
