"""A run's process may die after its journal has the end, and before it has written its last view."""

from processes_kit import processes

from aip.orchestration.stored_runs import VIEW_FILE, stored_run


async def test_a_run_that_has_succeeded_has_its_outputs_without_a_last_view(tmp_path, monkeypatch):
    tasks = "  one: {agent: echo, capability: echo, with: {n: 7}}\noutputs: {n: '${{ tasks.one.output }}'}"
    async with processes(tmp_path, 1, monkeypatch) as platform:
        run = await platform.run(tasks)
    home = platform.site.home
    (home.runs / run / VIEW_FILE).unlink()
    view = stored_run(home, run)
    assert (view["state"], view["outputs"]) == ("succeeded", {"n": 7})
