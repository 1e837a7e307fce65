"""Hosts a model with Ray Serve, behind OpenAI's Chat Completions:  python model.py [PORT]

The model is a stand-in that reads words, so that the recipe needs no GPU.
"""

import sys
from typing import Any

import ray
from ray import serve
from starlette.requests import Request

TOPICS = ("refund", "delivery")


@serve.deployment(ray_actor_options={"num_cpus": 0})
class Model:
    async def __call__(self, request: Request) -> dict[str, Any]:
        text = (await request.json())["messages"][-1]["content"].lower()
        answer = next((topic for topic in TOPICS if topic in text), "other")
        return {
            "choices": [
                {"index": 0, "message": {"role": "assistant", "content": answer}, "finish_reason": "stop"}
            ],
            "usage": {"prompt_tokens": len(text.split()), "completion_tokens": 1},
        }


if __name__ == "__main__":
    ray.init(address="auto")
    serve.start(http_options={"host": "127.0.0.1", "port": int(sys.argv[1]) if sys.argv[1:] else 8000})
    serve.run(Model.bind(), name="model", route_prefix="/")  # type: ignore[attr-defined]
