"""Sorts tickets with agents, as one stage of a Ray Data pipeline:  python pipeline.py"""

from typing import Any

import ray

import aip

TICKETS = ("I want a refund.", "Where is my delivery?", "Hello!")


class AskAgents:
    def __init__(self, home: str) -> None:
        self.platform = aip.connect(home)

    def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
        # Ray Data repeats a batch whose worker has died. The key makes each repeat return the first answer.
        sent = [
            self.platform.send(f"desk.sorter/{id}", {"text": str(text)}, idempotency_key=f"ticket-{id}")
            for id, text in zip(batch["id"], batch["text"], strict=True)
        ]
        return {**batch, "topic": [self.platform.wait(message) for message in sent]}


if __name__ == "__main__":
    ray.init(address="auto")
    with aip.connect() as platform:
        home = str(platform.home.root)
    tickets = ray.data.from_items([{"id": id, "text": TICKETS[id % 3]} for id in range(30)])
    by_topic = tickets.map_batches(
        AskAgents,
        fn_constructor_args=(home,),
        batch_size=10,
        compute=ray.data.ActorPoolStrategy(size=1),
        # The stage only waits, so it runs on the head, beside AIP's data directory. The agents use all nodes.
        num_cpus=0,
        resources={"node:__internal_head__": 0.001},
    )
    print(by_topic.to_pandas()["topic"].value_counts(sort=False).sort_index().to_dict())
