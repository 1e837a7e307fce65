"""`RayKillFallback`: ends processes that outlived SIGKILL by `ray.kill`."""

from __future__ import annotations

from aip.actors.kill.enforcement import RayKillFallback


class Shell:
    """A supervisor with these children, by generation."""

    def __init__(self, **living: int) -> None:
        self.living = {name.replace("_", "-"): generation for name, generation in living.items()}

    def kill(self, name: str, generation: int) -> bool:
        return self.living.get(name) == generation and self.living.pop(name) == generation


class Root:
    def __init__(self) -> None:
        self.shells = [Shell(node_0=3), Shell(cell_a_0=7)]
        self.noted: list[tuple[str, str]] = []
        self.resort = RayKillFallback(
            lambda: self.shells, lambda kind, name, _: self.noted.append((kind, name))
        )


async def test_ray_kills_a_process_that_survived_sigkill_but_not_its_successor() -> None:
    root = Root()
    await root.resort.outlived("cell-a-0", 6)
    assert root.noted == []
    await root.resort.outlived("cell-a-0", 7)
    assert root.noted == [("process.killed_by_ray", "cell-a-0")]
    await root.resort.outlived("cell-a-0", 7)
    assert len(root.noted) == 1
